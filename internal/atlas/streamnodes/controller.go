package streamnodes

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// Add adds the controller, whose keys are the names of VMs. It needs no finalizer: at startup, each
// node that belongs to a VM is reconciled, whether or not the VM still exists.
func (s *Service) Add(m *reconcile.Manager) error {
	owned := func(e store.Event) []string {
		if e.Object.Annotations[annotationOwner] == "" {
			return nil
		}
		return []string{e.Object.Name}
	}
	return m.Add(reconcile.Controller{
		Name: "stream-node", Reconciler: reconcile.Func(s.reconcile),
		Sources: []reconcile.Source{
			{Query: store.Query{Kind: atlas.VMs.Kind.Name}},
			{Query: store.Query{Kind: s.Nodes.Kind()}, Keys: owned},
		},
	})
}

// reconcile takes the write lock only if something has to change.
func (s *Service) reconcile(ctx context.Context, name string) (reconcile.Result, error) {
	var writes []func(store.Tx) error
	err := s.Store.View(ctx, func(r store.Reader) (err error) {
		writes, err = s.plan(r, name)
		return err
	})
	if err != nil || len(writes) == 0 {
		return reconcile.Result{}, err
	}
	return reconcile.Result{}, s.Store.Update(ctx, func(tx store.Tx) error {
		writes, err := s.plan(tx, name)
		if err != nil {
			return err
		}
		for _, write := range writes {
			if err := write(tx); err != nil {
				return err
			}
		}
		return nil
	})
}

// plan returns the writes that reconcile the VM and the node with the given name.
func (s *Service) plan(r store.Reader, name string) (writes []func(store.Tx) error, _ error) {
	vm, err := liveVM(r, name)
	if err != nil {
		return nil, err
	}
	node, err := s.Nodes.Get(r, name)
	if err != nil {
		return nil, err
	}
	switch {
	case node == nil || node.Annotations[annotationOwner] == "":
		node = nil
	case vm == nil || ownerOf(vm) != node.Annotations[annotationOwner]:
		node = nil
		writes = append(writes, func(tx store.Tx) error { return s.Nodes.Delete(tx, name) })
	default:
		if labels, annotations := nodeMetadata(vm, node); !maps.Equal(labels, node.Labels) || !maps.Equal(annotations, node.Annotations) {
			writes = append(writes, func(tx store.Tx) error { return s.Nodes.SetMetadata(tx, name, labels, annotations) })
		}
	}
	if vm == nil {
		return writes, nil
	}
	var host *atlas.Host
	if node != nil && !node.Enrolled {
		if host, err = atlas.Lookup(r, atlas.Hosts, vm.Status.Host); err != nil {
			return nil, fmt.Errorf("get the host of VM %s: %w", name, err)
		}
	}
	if setEnrolled(vm, node, host) {
		writes = append(writes, func(tx store.Tx) error { return atlas.SaveVM(tx, vm) })
	}
	return writes, nil
}

// nodeMetadata returns the labels and annotations that the node of vm should have. Labels that were
// set on the node itself are kept, unless the VM has the same key.
func nodeMetadata(vm *atlas.VM, node *Node) (labels, annotations map[string]string) {
	labels, annotations = map[string]string{}, map[string]string{}
	maps.Copy(labels, node.Labels)
	for key := range strings.SplitSeq(node.Annotations[annotationLabels], ",") {
		delete(labels, key)
	}
	maps.Copy(labels, vm.Labels)
	maps.Copy(annotations, node.Annotations)
	annotations[annotationOwner] = ownerOf(vm)
	annotations[annotationLabels] = strings.Join(slices.Sorted(maps.Keys(vm.Labels)), ",")
	return labels, annotations
}

// setEnrolled sets the VM's Enrolled condition and reports whether it changed. node is nil if the VM
// has none.
func setEnrolled(vm *atlas.VM, node *Node, host *atlas.Host) bool {
	old := meta.FindCondition(vm.Status.Conditions, atlasv1.ConditionEnrolled)
	var reason, message string
	switch {
	case node == nil && old == nil:
		// Either the VM is not a stream node, or its node has not been created yet. In the latter
		// case, the VM's Ready condition says why.
		return false
	case node == nil:
		reason = "NodeDeleted"
		message = `the VM's node was deleted, or lost with the database; run "freehold create node ` + vm.Name + `" and enroll the guest by hand, or replace the VM`
	case node.Enrolled:
		reason = "Enrolled"
	default:
		reason = "WaitingForAgent"
		message = "waiting for the guest to boot and enroll; it needs cloud-init, systemd, curl and " + routeNeeded(vm, host) +
			`; see "journalctl -u freehold-agent" in the guest`
	}
	if old != nil && old.Reason == reason {
		return false
	}
	atlas.SetCondition(&vm.Status.Readiness, atlasv1.ConditionEnrolled, message == "", reason, message)
	return true
}

// routeNeeded describes how vm has to reach the server. host may be nil.
func routeNeeded(vm *atlas.VM, host *atlas.Host) string {
	route := "a route to the server"
	if host == nil {
		return route
	}
	if server, err := serverURL(host); err == nil {
		route += " at " + server.Redacted()
		if _, err := netip.ParseAddr(server.Hostname()); err != nil {
			route += ", whose name must be in DNS and not only in the host's /etc/hosts"
		}
	}
	if vm.Spec.Network.Firewall != nil {
		route += "; the VM's firewall must allow that"
	}
	return route
}
