package host

import (
	"context"
	"fmt"

	metalv1 "freehold.dev/freehold/api/metal"
)

// balancersBlob holds the load balancers of the last sync.
const balancersBlob = "metal/load-balancers"

// Balancers runs load balancers. Package balancer implements and documents it.
type Balancers interface {
	Set([]metalv1.LoadBalancer)
	Wanted() []metalv1.LoadBalancer
	Reports() []metalv1.LoadBalancerReport
}

// ResumeBalancers passes the stored load balancers to Balancers. Call it before that runs, and before serving syncs.
func (s *Service) ResumeBalancers(ctx context.Context) error {
	var stored []metalv1.LoadBalancer
	if err := s.decodeBlob(ctx, balancersBlob, &stored); err != nil {
		return fmt.Errorf("read the stored load balancers: %w", err)
	}
	s.Balancers.Set(stored)
	return nil
}
