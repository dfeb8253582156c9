package client

import (
	"context"

	"freehold.dev/freehold/api/meta"
)

// Version returns the server's version. It requires no token.
func (c *Client) Version(ctx context.Context) (*meta.ServerVersion, error) {
	return fetch[meta.ServerVersion](ctx, c, "/version", nil)
}

// Status returns the health of the server and its components.
func (c *Client) Status(ctx context.Context) (*meta.ServerStatus, error) {
	return fetch[meta.ServerStatus](ctx, c, api+"/status", nil)
}

// NeedsAttention returns up to limit objects of any kind that are failing or have a warning, the most
// urgent first. It omits the kinds that the user may not read.
func (c *Client) NeedsAttention(ctx context.Context, limit int) (*meta.SummaryList, error) {
	return fetch[meta.SummaryList](ctx, c, meta.SummariesPath, params{"attention": "true", "sort": "health", "limit": positive(limit)})
}
