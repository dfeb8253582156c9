package client

import (
	"context"
	"strconv"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// BootMediaOptions describes the machines that need boot media. The zero value means amd64 machines
// of the control plane, without Secure Boot.
type BootMediaOptions struct {
	NodeGroup, Architecture string
	SecureBoot              bool
}

// BootMedia returns the URLs of the media with a tenant's Talos version, extensions and kernel arguments.
func (c *Client) BootMedia(ctx context.Context, tenant string, o BootMediaOptions) (*cloudv1.BootMedia, error) {
	query := params{"nodeGroup": o.NodeGroup, "architecture": o.Architecture, "secureBoot": strconv.FormatBool(o.SecureBoot)}
	return fetch[cloudv1.BootMedia](ctx, c, tenantPath(tenant)+"/boot-media", query)
}
