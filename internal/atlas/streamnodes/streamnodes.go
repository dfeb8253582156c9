// Package streamnodes makes a Hub node of each VM that has spec.streamNode.
//
// The node is created along with the VM's user data, which installs and enrolls the agent. A
// controller copies the VM's labels to the node, reports the enrollment, and deletes the node with
// its VM. A node that an operator deletes from an existing guest is not created again, because that
// would make its token valid again.
package streamnodes

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"net/netip"
	"net/url"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/store"
)

// Node is a Hub node.
type Node struct {
	store.Metadata
	Enrolled bool
}

// Nodes gives access to the Hub's nodes, which are in the same store as the VMs.
type Nodes interface {
	// Kind returns the name of their stored kind.
	Kind() string
	// Get returns a node, or nil if it does not exist.
	Get(r store.Reader, name string) (*Node, error)
	// Create creates a node that can enroll once with token. The token does not expire.
	Create(tx store.Tx, name, token string) error
	// SetMetadata replaces a node's labels and annotations.
	SetMetadata(tx store.Tx, name string, labels, annotations map[string]string) error
	// Delete deletes a node without waiting for its agent.
	Delete(tx store.Tx, name string) error
}

// Service manages the nodes of VMs.
type Service struct {
	Store store.Store
	Nodes Nodes
	// Key derives the enrollment tokens.
	Key []byte
	// Agent is the path of the freehold-agent binary that guests download.
	Agent string
	// Fingerprint, if set, is how guests verify the server. Otherwise they use their system CAs.
	Fingerprint string
}

// Annotations of a node that belongs to a VM.
const (
	// annotationOwner is the result of [ownerOf].
	annotationOwner = "freehold.dev/vm-uid"
	// annotationLabels lists the keys of the labels that were copied from the VM.
	annotationLabels = "freehold.dev/vm-labels"
)

// ownerOf identifies vm to its node. A VM that was deleted and restored has its old UID, but needs a new node.
func ownerOf(vm *atlas.VM) string {
	if id := vm.Annotations[atlasv1.AnnotationID]; id != "" {
		return vm.UID + "/" + id
	}
	return vm.UID
}

// Admit validates a new VM.
func (s *Service) Admit(r store.Reader, vm *atlas.VM) (errs field.ErrorList, _ error) {
	if !vm.Spec.StreamNode {
		return nil, nil
	}
	reject := func(message string) {
		errs = append(errs, field.Forbidden(field.NewPath("spec", "streamNode"), message))
	}
	if egress := vm.Spec.Network.Egress; egress == "mesh" || egress == "none" {
		reject(`requires spec.network.egress "uplink", so that the agent can reach the server`)
	}
	if !atlas.IsRouted(vm) {
		reject("requires a routed interface, so that the agent can reach the server; remove spec.network.name")
	}
	if vm.Spec.Image == "" && vm.Spec.Snapshot == "" && vm.Spec.Backup == "" {
		reject("requires a spec.image with cloud-init, which installs the agent")
	}
	if _, err := userData(&vm.Spec, install{}); err != nil {
		reject(err.Error())
	}
	node, err := s.Nodes.Get(r, vm.Name)
	if node != nil && node.Annotations[annotationOwner] == "" {
		reject(nameConflict(vm.Name))
	}
	return errs, err
}

func nameConflict(name string) string {
	return fmt.Sprintf(`node %q already exists and does not belong to this VM; use another name, or run "freehold delete node %[1]s"`, name)
}

// UserData creates the VM's node if necessary, and returns the user data with which to create the VM
// on host. The token is derived from the VM's IDs, so a repeated call never revokes an earlier one.
func (s *Service) UserData(ctx context.Context, vm *atlas.VM, host *atlas.Host) ([]byte, error) {
	server, err := serverURL(host)
	if err != nil {
		return nil, atlas.SetupError{Err: err}
	}
	if err := checkAgent(s.Agent, host.Status.Registration.Architecture); err != nil {
		return nil, atlas.SetupError{Err: err}
	}
	mac := hmac.New(sha256.New, s.Key)
	id := atlas.MetalID(&vm.Metadata)
	mac.Write([]byte(vm.UID + id)) // a restored VM keeps its UID, and must not revive the token on its old disks
	i := install{
		ID: id, Node: vm.Name, Token: "fhe_" + base64.RawURLEncoding.EncodeToString(mac.Sum(nil)[:24]),
		Server: server.String(), Path: agentPath,
	}
	if server.Scheme == "https" {
		i.Fingerprint = s.Fingerprint
	}
	data, err := userData(&vm.Spec, i)
	if err != nil {
		return nil, err
	}
	if err := s.Store.Update(ctx, func(tx store.Tx) error { return s.ensureNode(tx, vm, i.Token) }); err != nil {
		return nil, err
	}
	return data, nil
}

// serverURL returns the URL at which the VMs of host reach the server.
func serverURL(host *atlas.Host) (*url.URL, error) {
	r := host.Status.Registration
	u, err := url.Parse(strings.TrimRight(r.ServerURL, "/")) // rejects line breaks, which the script could not quote
	if err != nil || u.Host == "" {
		return nil, fmt.Errorf("host %s has the invalid server URL %q; join it again", host.Name, r.ServerURL)
	}
	addr, err := netip.ParseAddr(u.Hostname())
	isLoopback := err == nil && (addr.IsLoopback() || addr.IsUnspecified())
	if isLoopback || strings.EqualFold(u.Hostname(), "localhost") {
		return nil, fmt.Errorf(`host %s knows the server as %s, a loopback address that VMs cannot reach; `+
			`make the server listen on %s, and run "metald join --force" with that address in --server`, host.Name, u, r.Address)
	}
	return u, nil
}

func (s *Service) ensureNode(tx store.Tx, seen *atlas.VM, token string) error {
	vm, err := liveVM(tx, seen.Name)
	if err != nil {
		return err
	}
	if vm == nil || ownerOf(vm) != ownerOf(seen) {
		return errors.New("the VM has been deleted")
	}
	node, err := s.Nodes.Get(tx, vm.Name)
	if err != nil {
		return err
	}
	if node != nil {
		switch node.Annotations[annotationOwner] {
		case ownerOf(vm):
			return nil
		case "":
			return atlas.SetupError{Err: errors.New(nameConflict(vm.Name))}
		}
		// It belongs to an earlier VM of the same name.
		if err := s.Nodes.Delete(tx, vm.Name); err != nil {
			return err
		}
	}
	if err := s.Nodes.Create(tx, vm.Name, token); err != nil {
		return err
	}
	labels, annotations := nodeMetadata(vm, &Node{})
	return s.Nodes.SetMetadata(tx, vm.Name, labels, annotations)
}

// liveVM returns a VM, or nil if it does not exist or is being deleted.
func liveVM(r store.Reader, name string) (*atlas.VM, error) {
	vm, err := atlas.Lookup(r, atlas.VMs, name)
	if vm == nil || vm.Deleting() {
		return nil, err
	}
	return vm, nil
}

// OwningVM returns the VM that the named node belongs to, or nil if there is none or it is being deleted.
func (s *Service) OwningVM(r store.Reader, name string) (*atlas.VM, error) {
	vm, err := liveVM(r, name)
	if vm == nil {
		return nil, err
	}
	node, err := s.Nodes.Get(r, name)
	if node == nil || node.Annotations[annotationOwner] != ownerOf(vm) {
		return nil, err
	}
	return vm, nil
}

// Unenrolled returns the names of the VMs that have a node, but whose agent has not enrolled yet.
func (s *Service) Unenrolled(r store.Reader) (names []string, _ error) {
	vms, _, err := atlas.VMs.List(r, store.Query{})
	if err != nil {
		return nil, fmt.Errorf("list VMs: %w", err)
	}
	for _, vm := range vms {
		if !vm.Spec.StreamNode || vm.Deleting() {
			continue
		}
		node, err := s.Nodes.Get(r, vm.Name)
		if err != nil {
			return nil, fmt.Errorf("get the node of VM %s: %w", vm.Name, err)
		}
		if node != nil && !node.Enrolled && node.Annotations[annotationOwner] == ownerOf(vm) {
			names = append(names, vm.Name)
		}
	}
	return names, nil
}
