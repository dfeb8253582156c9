package rollout

import (
	"context"
	"fmt"
	"net/netip"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// protectEndpoint holds back each control-plane node whose new configuration gives up an address of the
// endpoint in the spec, unless a working machine has such an address and will keep it. A derived endpoint
// follows its machine instead.
func (u *Updater) protectEndpoint(ctx context.Context, s *cluster.Snapshot, r *state) {
	active := r.currentControlPlane()
	mayChange := func(n *node) bool {
		hasTurn := active == nil || active == n
		return hasTurn && r.eligible(n) && n.needs.kind != changeTalos
	}
	nodes := cluster.Filter(r.nodes, func(n *node) bool { return n.controlPlane && n.reachable })
	if s.Tenant.Spec.ControlPlaneEndpoint == "" || !slices.ContainsFunc(nodes, mayChange) {
		return
	}
	changes := make([]talos.AddressChange, len(nodes))
	cluster.ForEach(nodes, func(i int, n *node) {
		var err error
		changes[i], err = u.addressChange(ctx, n)
		if err != nil && mayChange(n) {
			n.blocker = "cannot check whether the endpoint depends on it: " + access.Cause(err)
		}
	})
	if !slices.ContainsFunc(changes, func(c talos.AddressChange) bool { return len(c.Dropped) > 0 }) {
		return
	}
	endpoint := u.endpointAddresses(ctx, s)
	isEndpoint := func(a netip.Addr) bool { return slices.Contains(endpoint, a.String()) }
	for i, n := range nodes {
		if n.healthy && slices.ContainsFunc(changes[i].Kept, isEndpoint) {
			return
		}
	}
	for i, n := range nodes {
		for _, a := range changes[i].Dropped {
			if mayChange(n) && isEndpoint(a) && !slices.Contains(r.released, a.String()) {
				n.hold = endpointHold(n.machine, a, s.EndpointHost())
			}
		}
	}
}

// endpointAddresses returns the current addresses of the endpoint, or the last known ones if the lookup fails.
func (u *Updater) endpointAddresses(ctx context.Context, s *cluster.Snapshot) []string {
	addresses, err := s.LookupEndpoint(ctx, u.Resolver)
	hold := s.Rollout.Hold
	switch {
	case err == nil:
		return addresses
	case hold != nil && hold.Reason == cloudv1.HaltEndpointAtRisk && hold.Subjects[1] == s.EndpointHost():
		return hold.Subjects[:1]
	}
	return s.EndpointAddresses()
}

// endpointHold returns a hold whose subjects are the address and the endpoint's host.
func endpointHold(m *cloud.Machine, address netip.Addr, host string) *cluster.Hold {
	message := fmt.Sprintf("not changing %s: its new configuration does not assign %s, the address of the Kubernetes endpoint, "+
		"and no other working machine keeps it; restore the patch or setting that gave it the address, or change or clear spec.controlPlaneEndpoint",
		cluster.Describe(m), address)
	return &cluster.Hold{Reason: cloudv1.HaltEndpointAtRisk, Subjects: []string{address.String(), host}, Message: message}
}

// addressChange compares the configuration that n runs with its desired one.
func (u *Updater) addressChange(ctx context.Context, n *node) (change talos.AddressChange, _ error) {
	config, err := n.desired.GenerateFor(n.machine)
	if err != nil {
		return change, nil // The step fails with this error, without changing the machine.
	}
	ctx, cancel := context.WithTimeout(ctx, inspectTimeout)
	defer cancel()
	err = u.Access.Call(ctx, n.machine, func(c *machineapi.Client) error {
		running, err := c.Config(ctx)
		if err != nil {
			return err
		}
		o, err := c.Observe(ctx)
		if err != nil {
			return err
		}
		change, err = talos.CompareAddresses(running, config, o.Network.Links)
		return err
	})
	return change, err
}

// releasedAddresses returns the addresses of the endpoint that overrides allow machines to give up.
func releasedAddresses(s *cluster.Snapshot) []string {
	halt := s.HoldHalt()
	if halt.Reason == cloudv1.HaltEndpointAtRisk && halt.Response == cloudv1.ResponseOverride {
		return slices.Concat(s.Rollout.Released, s.Rollout.Hold.Subjects[:1])
	}
	return s.Rollout.Released
}
