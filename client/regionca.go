package client

import (
	"context"
	"net/http"

	atlasv1 "freehold.dev/freehold/api/atlas"
)

// RegionCA describes the regional CA and its latest rotation.
func (c *Client) RegionCA(ctx context.Context) (*atlasv1.RegionCA, error) {
	return fetch[atlasv1.RegionCA](ctx, c, atlasv1.RegionCAPath, nil)
}

// RotateRegionCA starts to replace the regional CA. If a rotation is in progress, it adds options to that one.
func (c *Client) RotateRegionCA(ctx context.Context, options atlasv1.CARotationOptions) (*atlasv1.RegionCA, error) {
	return call[atlasv1.RegionCA](ctx, c, request{Method: http.MethodPost, Path: atlasv1.RotateRegionCAPath, Body: options})
}
