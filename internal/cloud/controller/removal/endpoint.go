package removal

import (
	"fmt"
	"slices"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
)

// checkEndpointSurvives returns an error if m is the only working machine that the endpoint in the
// spec leads to, while its peers stay. A derived endpoint moves to one of them instead.
func checkEndpointSurvives(s *cluster.Snapshot, m *cloud.Machine, peers []*cloud.Machine) error {
	staying := cluster.Filter(peers, s.Retained)
	alreadyLost := cluster.Disconnected(m) || cluster.Forced(m) || m.Status.Maintenance
	// An address that m merely reports may be a virtual IP, which a peer takes over.
	own := cloud.ConfiguredHost(m)
	isEndpoint := own == s.EndpointHost() || slices.Contains(s.EndpointAddresses(), own)
	if s.Tenant.Spec.ControlPlaneEndpoint == "" || !isEndpoint || alreadyLost || len(staying) == 0 || slices.ContainsFunc(staying, s.AtEndpoint) {
		return nil
	}
	return fmt.Errorf("the endpoint %s leads only to it; first point spec.controlPlaneEndpoint, or its DNS name, to another machine, such as %s",
		s.EndpointHost(), cloud.ConfiguredHost(staying[0]))
}
