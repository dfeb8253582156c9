package client

import (
	"context"

	atlasv1 "freehold.dev/freehold/api/atlas"
)

// FailoverPlan predicts what would become of the VMs of a host if it were lost, or of each host if host is empty.
func (c *Client) FailoverPlan(ctx context.Context, host string) (*atlasv1.FailoverPlan, error) {
	return fetch[atlasv1.FailoverPlan](ctx, c, api+"/failover-plan", params{"host": host})
}
