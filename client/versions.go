package client

import (
	"context"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// TenantVersions lists the Talos and Kubernetes versions that a tenant can change to. If tenant is
// empty, it lists those for a new tenant.
func (c *Client) TenantVersions(ctx context.Context, tenant string) (*cloudv1.TenantVersions, error) {
	return fetch[cloudv1.TenantVersions](ctx, c, api+"/tenant-versions", params{"tenant": tenant})
}
