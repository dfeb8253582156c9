package client

import (
	"context"
	"net/http"
	"strconv"
	"time"

	"freehold.dev/freehold/api/meta"
)

// ApplyManifests stores all objects of a set, or none. If the server rejects the set, the fields of
// [Error.Causes] start with the index of the manifest, as in "items[2].spec.count".
func (c *Client) ApplyManifests(ctx context.Context, set meta.ManifestSet, dryRun bool) ([]meta.ManifestResult, error) {
	r := request{Method: http.MethodPost, Path: meta.ManifestsPath, Body: set, Wait: 3 * time.Minute}
	if dryRun {
		r.Query = params{"dryRun": "true"}
	}
	var results meta.ManifestResults
	err := c.do(ctx, r, &results)
	return results.Items, err
}

// Export returns the server's declared state. Unless includeSensitive is set, patches, user data and
// URLs that seem to contain credentials are redacted.
func (c *Client) Export(ctx context.Context, includeSensitive bool) (*meta.Export, error) {
	return fetch[meta.Export](ctx, c, meta.ManifestsPath, params{"includeSensitive": strconv.FormatBool(includeSensitive)})
}
