package client

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

func appliesPath(tenant string) string { return tenantPath(tenant) + "/applies" }

func statesPath(tenant string) string { return tenantPath(tenant) + "/state/versions" }

// Applies returns up to limit of a tenant's applies, newest first, including one in progress. A
// limit of 0 selects the server's default.
func (c *Client) Applies(ctx context.Context, tenant string, limit int) ([]cloudv1.Apply, error) {
	objects, err := fetchItems[cloudv1.ApplyObject](ctx, c, appliesPath(tenant), params{"limit": positive(limit)})
	if err != nil {
		return nil, err
	}
	applies := make([]cloudv1.Apply, len(objects))
	for i, obj := range objects {
		applies[i] = obj.Status.Apply
	}
	return applies, nil
}

// Apply returns one apply of a tenant.
func (c *Client) Apply(ctx context.Context, tenant, id string) (*cloudv1.Apply, error) {
	obj, err := fetch[cloudv1.ApplyObject](ctx, c, appliesPath(tenant)+"/"+url.PathEscape(id), nil)
	if err != nil {
		return nil, err
	}
	return &obj.Status.Apply, nil
}

// ApplyLog copies the text log of an apply to w, following it until the apply ends.
func (c *Client) ApplyLog(ctx context.Context, tenant, id string, w io.Writer) error {
	path := appliesPath(tenant) + "/" + url.PathEscape(id) + "/log"
	log, err := c.http.Open(ctx, request{Method: http.MethodGet, Path: path, Header: http.Header{"Accept": {"text/plain"}}})
	if err != nil {
		return err
	}
	defer func() { _ = log.Close() }()
	if _, err := io.Copy(w, log); err != nil {
		return fmt.Errorf("copy the log of apply %s: %w", id, err)
	}
	return nil
}

// CancelApply cancels a running or queued apply. The tenant is not applied again until its spec
// changes or [Client.RequestApply] is called.
func (c *Client) CancelApply(ctx context.Context, tenant, id string) (*cloudv1.Apply, error) {
	obj, err := call[cloudv1.ApplyObject](ctx, c, request{Method: http.MethodDelete, Path: appliesPath(tenant) + "/" + url.PathEscape(id)})
	if err != nil {
		return nil, err
	}
	return &obj.Status.Apply, nil
}

// RequestApply approves a blocked plan or overrides a halt. An empty request retries a failed, canceled
// or blocked apply, and failed updates of machines.
func (c *Client) RequestApply(ctx context.Context, tenant string, in cloudv1.ApplyRequest) (*cloudv1.ApplyRequested, error) {
	return call[cloudv1.ApplyRequested](ctx, c, request{Method: http.MethodPost, Path: appliesPath(tenant), Body: in})
}

// planTimeout exceeds the server's own limit for a plan.
const planTimeout = 6 * time.Minute

// Plan returns the changes that an apply would make.
func (c *Client) Plan(ctx context.Context, tenant string) (*cloudv1.Plan, error) {
	return call[cloudv1.Plan](ctx, c, request{Method: http.MethodPost, Path: tenantPath(tenant) + "/plan", Wait: planTimeout})
}

// StateVersions returns the retained versions of a tenant's OpenTofu state, newest first.
func (c *Client) StateVersions(ctx context.Context, tenant string) ([]cloudv1.StateVersion, error) {
	return fetchItems[cloudv1.StateVersion](ctx, c, statesPath(tenant), nil)
}

// StateVersion returns one version of a tenant's state, encrypted by OpenTofu.
func (c *Client) StateVersion(ctx context.Context, tenant string, version int64) ([]byte, error) {
	return c.readWithRetries(ctx, request{Method: http.MethodGet, Path: statesPath(tenant) + "/" + strconv.FormatInt(version, 10)})
}

// RestoreState makes an older version of a tenant's state current. The server refuses if the next
// apply would then destroy resources.
func (c *Client) RestoreState(ctx context.Context, tenant string, version int64) (*cloudv1.StateVersion, error) {
	path := statesPath(tenant) + "/" + strconv.FormatInt(version, 10) + "/restore"
	return call[cloudv1.StateVersion](ctx, c, request{Method: http.MethodPost, Path: path, Wait: planTimeout})
}
