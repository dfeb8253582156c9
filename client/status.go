package client

import (
	"context"
	"net/url"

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

// ServerLog returns the recent log of the server that receives the request. It requires the admin role.
func (c *Client) ServerLog(ctx context.Context) (*meta.ProcessLog, error) {
	return fetch[meta.ProcessLog](ctx, c, meta.ServerLogPath, nil)
}

// LeaderLog is like [Client.ServerLog] for the replica that runs the controllers.
func (c *Client) LeaderLog(ctx context.Context) (*meta.ProcessLog, error) {
	return fetch[meta.ProcessLog](ctx, c, meta.LeaderLogPath, nil)
}

// HostLog returns the recent log of a host's metald. It requires the admin role.
func (c *Client) HostLog(ctx context.Context, host string) (*meta.ProcessLog, error) {
	return fetch[meta.ProcessLog](ctx, c, api+"/hosts/"+url.PathEscape(host)+"/log", nil)
}

// NeedsAttention returns up to limit objects of any kind that are failing or have a warning, the most
// urgent first. It omits the kinds that the user may not read.
func (c *Client) NeedsAttention(ctx context.Context, limit int) (*meta.SummaryList, error) {
	return fetch[meta.SummaryList](ctx, c, meta.SummariesPath, params{"attention": "true", "sort": "health", "limit": positive(limit)})
}
