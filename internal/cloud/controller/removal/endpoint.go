package removal

import (
	"context"
	"fmt"
	"slices"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// checkEndpointSurvives returns an error if m is the only working machine that the endpoint in the
// spec leads to, while its peers stay. A derived endpoint moves to one of them instead.
func (r *Remover) checkEndpointSurvives(ctx context.Context, s *cluster.Snapshot, m *cloud.Machine, peers []*cloud.Machine) error {
	staying := cluster.Filter(peers, s.Retained)
	alreadyLost := cluster.Disconnected(m) || cluster.Forced(m) || m.Status.Maintenance
	survives := s.Tenant.Spec.ControlPlaneEndpoint == "" || slices.ContainsFunc(staying, s.AtEndpoint)
	if survives || alreadyLost || len(staying) == 0 {
		return nil
	}
	// An address that m merely reports may be a virtual IP, which a peer takes over.
	own := cloud.ConfiguredHost(m)
	if own != s.EndpointHost() && !slices.Contains(s.EndpointAddresses(), own) {
		return r.checkVIPSurvives(ctx, s, m, staying)
	}
	return fmt.Errorf("the endpoint %s leads only to it; first point spec.controlPlaneEndpoint, or its DNS name, to another machine, such as %s",
		s.EndpointHost(), cloud.ConfiguredHost(staying[0]))
}

// checkVIPSurvives returns an error if the endpoint is a virtual IP from a patch, and m has it but none of
// the staying machines does. It asks the machines, because a patch is of no use until it has been applied.
func (r *Remover) checkVIPSurvives(ctx context.Context, s *cluster.Snapshot, m *cloud.Machine, staying []*cloud.Machine) error {
	if len(s.EndpointAddresses()) == 0 || m.Status.ConfigDigest == "" || clusterEnds(s) {
		return nil
	}
	vip, err := r.endpointVIP(ctx, s, m)
	if err != nil {
		return fmt.Errorf("check whether the endpoint depends on it: %w", err)
	}
	canTakeOver := func(peer *cloud.Machine) bool {
		if cluster.Disconnected(peer) {
			return false
		}
		shared, err := r.endpointVIP(ctx, s, peer)
		return err == nil && shared != ""
	}
	if vip == "" || slices.ContainsFunc(staying, canTakeOver) {
		return nil
	}
	return fmt.Errorf("no other reachable control-plane machine has the endpoint's virtual IP %s; "+
		"first add it to one with a config patch, or change spec.controlPlaneEndpoint", vip)
}

// endpointVIP returns the virtual IP in the running configuration of m that the endpoint leads to, or "".
func (r *Remover) endpointVIP(ctx context.Context, s *cluster.Snapshot, m *cloud.Machine) (vip string, err error) {
	err = r.Access.Call(ctx, m, func(c *machineapi.Client) error {
		cfg, err := c.Config(ctx)
		if err != nil || cfg.Machine() == nil {
			return err
		}
		for _, address := range talos.VirtualIPs(cfg) {
			if slices.Contains(s.EndpointAddresses(), address.String()) {
				vip = address.String()
			}
		}
		return nil
	})
	return vip, err
}
