package client

import (
	"context"
	"net/url"

	atlasv1 "freehold.dev/freehold/api/atlas"
)

// RegionUsage measures the VMs of a host, or of all hosts if host is empty. That takes a second.
func (c *Client) RegionUsage(ctx context.Context, host string) (*atlasv1.RegionUsage, error) {
	return fetch[atlasv1.RegionUsage](ctx, c, api+"/usage", params{"host": host})
}

// VMUsageHistory returns the usage of a VM during the last day.
func (c *Client) VMUsageHistory(ctx context.Context, vm string) (*atlasv1.UsageHistory, error) {
	return fetch[atlasv1.UsageHistory](ctx, c, vmRoute(vm, "usage-history"), nil)
}

// HostUsageHistory returns the combined usage of the VMs on a host during the last day.
func (c *Client) HostUsageHistory(ctx context.Context, host string) (*atlasv1.UsageHistory, error) {
	return fetch[atlasv1.UsageHistory](ctx, c, api+"/hosts/"+url.PathEscape(host)+"/usage-history", nil)
}
