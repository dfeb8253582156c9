package client

import (
	"context"
	"net/http"

	atlasv1 "freehold.dev/freehold/api/atlas"
)

// MoveAddress gives the public address of one VM to another. It changes the specs of both, or of neither.
func (c *Client) MoveAddress(ctx context.Context, from, to string) (*atlasv1.AddressMoveResult, error) {
	r := request{Method: http.MethodPost, Path: vmRoute(to, "move-address"), Body: atlasv1.AddressMove{From: from}}
	return call[atlasv1.AddressMoveResult](ctx, c, r)
}
