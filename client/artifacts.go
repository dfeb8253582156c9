package client

import (
	"context"
	"net/http"
	"time"
)

// ArtifactOptions configures a kubeconfig or talosconfig.
type ArtifactOptions struct {
	// TTL is the lifetime of the client certificate. Zero selects the server's default: 24 hours,
	// or its limit if that is shorter.
	TTL time.Duration
}

// Kubeconfig issues a YAML kubeconfig for a tenant's cluster to the caller. It contains a private
// key.
func (c *Client) Kubeconfig(ctx context.Context, tenant string, o ArtifactOptions) ([]byte, error) {
	return c.artifact(ctx, tenant, "kubeconfig", o)
}

// Talosconfig issues a YAML talosconfig for a tenant's machines. It contains a private key.
func (c *Client) Talosconfig(ctx context.Context, tenant string, o ArtifactOptions) ([]byte, error) {
	return c.artifact(ctx, tenant, "talosconfig", o)
}

func (c *Client) artifact(ctx context.Context, tenant, name string, o ArtifactOptions) ([]byte, error) {
	return c.readWithRetries(ctx, request{
		Method: http.MethodGet, Path: tenantPath(tenant) + "/" + name, Query: params{"ttl": positive(o.TTL)},
		Header: http.Header{"Accept": {"application/yaml, */*"}},
	})
}
