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
