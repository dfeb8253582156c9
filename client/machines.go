package client

import (
	"context"
	"io"
	"net/http"
	"net/url"
	"strconv"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

const machinesPath = "/api/v1/machines"

func tenantMachinePath(tenant, id string) string {
	return tenantPath(tenant) + "/machines/" + url.PathEscape(id)
}

// RestartMachine requests a reboot of a tenant's machine. The outcome appears later in
// spec.restart, as finishedAt or failedAt.
func (c *Client) RestartMachine(ctx context.Context, tenant, id string) (*cloudv1.Machine, error) {
	return call[cloudv1.Machine](ctx, c, request{Method: http.MethodPost, Path: tenantMachinePath(tenant, id) + "/restart"})
}

// CancelRestart withdraws a restart of a tenant's machine. It returns a conflict if there is none, or if
// the reboot has begun.
func (c *Client) CancelRestart(ctx context.Context, tenant, id string) (*cloudv1.Machine, error) {
	return call[cloudv1.Machine](ctx, c, request{Method: http.MethodPost, Path: tenantMachinePath(tenant, id) + "/cancel-restart"})
}

// MachineLogOptions selects part of a machine's logs.
type MachineLogOptions struct {
	// Service is the Talos service. It defaults to machined.
	Service string
	// Tail is the number of recent lines to return. A negative value returns all lines.
	Tail int
	// Follow streams new lines as they are written.
	Follow bool
}

// MachineLog streams a service log from a tenant's machine. The caller must close the reader.
func (c *Client) MachineLog(ctx context.Context, tenant, id string, o MachineLogOptions) (io.ReadCloser, error) {
	path := tenantMachinePath(tenant, id) + "/logs"
	q := params{"service": o.Service, "tail": strconv.Itoa(max(o.Tail, -1)), "follow": strconv.FormatBool(o.Follow)}
	return c.http.Open(ctx, request{Method: http.MethodGet, Path: path, Query: q, Header: http.Header{"Accept": {"text/plain"}}})
}
