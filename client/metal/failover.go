package metal

import (
	"context"
	"net/http"

	metalv1 "freehold.dev/freehold/api/metal"
)

// RecoverVM takes over a VM whose host has been fenced. It is a conflict if this host has the VM or one of its
// volumes already, and unavailable until the host has a key for the boot disk.
func (c *Client) RecoverVM(ctx context.Context, id string, recovery metalv1.Recovery) (*metalv1.VM, error) {
	return call[metalv1.VM](ctx, c, http.MethodPost, vmPath(id)+"/recover", recovery)
}

// DiscardVM is like [Client.DeleteVM] for the stale copy of a VM with a shared boot disk. It kills the guest at once,
// overrides a migration, and needs no access to storage. The host keeps the VM's volumes.
func (c *Client) DiscardVM(ctx context.Context, id string) (*metalv1.VM, error) {
	return call[metalv1.VM](ctx, c, http.MethodPost, vmPath(id)+"/discard", nil)
}

// ReleaseVM is like [Client.DiscardVM] for a host that is not fenced. Once the VM is gone, another host can recover it.
// It returns a conflict if the guest is running, or if the VM's saved record is damaged.
func (c *Client) ReleaseVM(ctx context.Context, id string) (*metalv1.VM, error) {
	return call[metalv1.VM](ctx, c, http.MethodPost, vmPath(id)+"/release", nil)
}
