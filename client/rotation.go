package client

import (
	"context"
	"net/http"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// RotateTenant starts to replace a tenant's credentials. The tenant is Ready again once that is done.
func (c *Client) RotateTenant(ctx context.Context, tenant string, in cloudv1.RotationRequest) (*cloudv1.Rotation, error) {
	return call[cloudv1.Rotation](ctx, c, request{Method: http.MethodPost, Path: tenantPath(tenant) + "/rotate", Body: in})
}

// CancelTenantRotation cancels a rotation whose new credentials are not in use yet.
func (c *Client) CancelTenantRotation(ctx context.Context, tenant string) (*cloudv1.Rotation, error) {
	return call[cloudv1.Rotation](ctx, c, request{Method: http.MethodPost, Path: tenantPath(tenant) + "/cancel-rotation"})
}

// AdoptTenantCredentials makes the server take over the credentials that a tenant's cluster runs with.
// It requires the admin role.
func (c *Client) AdoptTenantCredentials(ctx context.Context, tenant string, in cloudv1.AdoptRequest) (*cloudv1.Rotation, error) {
	return call[cloudv1.Rotation](ctx, c, request{
		Method: http.MethodPost, Path: tenantPath(tenant) + "/adopt-credentials", Body: in, Wait: cloudv1.AdoptTimeout,
	})
}
