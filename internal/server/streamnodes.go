package server

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/streamnodes"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// buildStreamNodes connects Atlas to the Hub.
func (s *Server) buildStreamNodes() error {
	nodes := &streamnodes.Service{
		Store: s.Store, Nodes: hubNodes{s.hub.ledger}, Key: s.rootKey.Key("freehold stream node tokens"), Agent: s.config.AgentBinary,
	}
	if nodes.Agent == "" {
		self, err := os.Executable()
		if err != nil {
			return fmt.Errorf("locate freehold-agent: %w; set --agent-binary", err)
		}
		nodes.Agent = filepath.Join(filepath.Dir(self), "freehold-agent")
	}
	// Guests pin the fingerprint only if it is stable and is the one that they see. A configured
	// certificate may get a new key at renewal, and a proxy presents its own.
	if s.config.TLSCert == "" && len(s.config.TrustedProxies) == 0 {
		nodes.Fingerprint = s.fingerprint
	}
	s.atlas.streamNodes = nodes
	return nodes.Add(s.controllers)
}

// admitStreamNodes makes d also validate spec.streamNode when a VM is created, protect the node's
// backlog, and list the node among the consequences of deleting its VM.
// As a method, it would slow down the build; see [resource.Definition].
func admitStreamNodes(s *Server, d *resource.Definition[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus]) resource.Kind {
	validate := d.Validate
	d.Validate = func(c *resource.Change[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus]) (field.ErrorList, error) {
		if errs, err := validate(c); err != nil || len(errs) > 0 || c.Old != nil {
			return errs, err
		}
		return s.atlas.streamNodes.Admit(c.Tx, c.New)
	}
	d.DeleteFlags = map[string]string{resource.FlagForce: "Delete a stream node even if that erases buffered messages or dead letters."}
	beforeDelete := d.BeforeDelete
	d.BeforeDelete = func(ctx context.Context, c *resource.Change[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus]) error {
		if !c.Flags[resource.FlagForce] {
			if err := s.checkNoBacklog(c.Tx, c.Old); err != nil {
				return err
			}
		}
		return beforeDelete(ctx, c)
	}
	cascade := d.Cascade
	d.Cascade = func(r store.Reader, lost resource.Losses) ([]meta.Consequence, error) {
		list, err := cascade(r, lost)
		if err != nil {
			return nil, err
		}
		for _, c := range lost.Of(d.Kind) {
			vm, err := atlas.Lookup(r, atlas.VMs, c.Name)
			if err != nil {
				return nil, err
			}
			if vm == nil || !vm.Spec.StreamNode {
				continue
			}
			if err := checkNodeProtection(r, vm.Name); err != nil {
				return nil, err
			}
			backlog, err := s.possibleBacklog(r, vm.Name)
			if err != nil {
				return nil, err
			}
			message := "its streams end without draining"
			if backlog != "" {
				message += ", and their messages are erased: " + backlog
			}
			list = append(list, meta.Consequence{Effect: meta.EffectDelete, Kind: "Node", Name: vm.Name, Message: message})
		}
		return list, nil
	}
	return d
}

// checkNoBacklog returns a conflict if deleting vm could erase messages that its streams have acknowledged.
func (s *Server) checkNoBacklog(r store.Reader, vm *atlas.VM) error {
	if !vm.Spec.StreamNode || vm.Deleting() {
		return nil
	}
	backlog, err := s.possibleBacklog(r, vm.Name)
	if err != nil || backlog == "" {
		return err
	}
	return rest.Conflict("deleting virtual machine %q could erase undelivered messages: %s; "+
		"stop the streams and deliver or purge what remains, or force the deletion to discard it", vm.Name, backlog)
}

func (s *Server) possibleBacklog(r store.Reader, node string) (string, error) {
	return hub.DescribeStreams(r, node, func(id string, stream *hub.Stream) string {
		return hub.PossibleBacklog(stream, s.hub.presence.Backlog(node, id))
	})
}

// checkNodeProtection returns a conflict if the named node exists, and it or one of its streams is protected.
func checkNodeProtection(r store.Reader, name string) error {
	node, err := atlas.Lookup(r, hub.Nodes, name)
	if node == nil {
		return err
	}
	return ledger.CheckProtection(r, node)
}

// checkNodeOwner returns a conflict if the named node belongs to a VM.
func (s *Server) checkNodeOwner(r store.Reader, node string) error {
	vm, err := s.atlas.streamNodes.OwningVM(r, node)
	if vm == nil {
		return err
	}
	return rest.Conflict("node %q belongs to virtual machine %q; delete the VM instead, or use force to revoke the guest's access", node, vm.Name)
}

// nodeOwner returns the metadata of the VM that the named node belongs to, or nil.
func (s *Server) nodeOwner(r store.Reader, node string) (*store.Metadata, error) {
	vm, err := s.atlas.streamNodes.OwningVM(r, node)
	if vm == nil {
		return nil, err
	}
	return &vm.Metadata, nil
}

// hubNodes implements [streamnodes.Nodes].
type hubNodes struct{ ledger *ledger.Ledger }

func (hubNodes) Kind() string { return hub.Nodes.Kind.Name }

func (hubNodes) Get(r store.Reader, name string) (*streamnodes.Node, error) {
	node, err := hub.Nodes.Get(r, name)
	if errors.Is(err, store.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return &streamnodes.Node{Metadata: node.Metadata, Enrolled: node.Status.Credential != nil}, nil
}

func (h hubNodes) Create(tx store.Tx, name, token string) error {
	_, err := h.ledger.RegisterNode(tx, name, nil, ledger.NonExpiringEnrollment(token))
	return err
}

func (hubNodes) SetMetadata(tx store.Tx, name string, labels, annotations map[string]string) error {
	node, err := hub.Nodes.Get(tx, name)
	if err != nil {
		return err
	}
	node.Labels, node.Annotations = labels, annotations
	return hub.Nodes.Update(tx, node)
}

func (h hubNodes) Delete(tx store.Tx, name string) error {
	_, err := h.ledger.DeleteNode(tx, ledger.Deletion{Node: name, Force: true})
	return err
}
