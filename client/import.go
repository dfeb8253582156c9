package client

import (
	"context"
	"net/http"
	"strconv"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// ImportTenant makes a running Talos cluster a new tenant or, in a dry run, only reports what that
// would create. It requires the admin role.
func (c *Client) ImportTenant(ctx context.Context, name string, in cloudv1.ImportRequest, dryRun bool) (*cloudv1.Import, error) {
	return call[cloudv1.Import](ctx, c, request{
		Method: http.MethodPost,
		Path:   tenantPath(name) + "/import",
		Query:  params{"dryRun": strconv.FormatBool(dryRun)},
		Body:   in,
		Wait:   cloudv1.ImportTimeout,
	})
}
