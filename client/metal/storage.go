package metal

import (
	"context"
	"net/http"
	"net/url"

	metalv1 "freehold.dev/freehold/api/metal"
)

func storageKeysPath(pool string) string {
	return "/v1/storage-pools/" + url.PathEscape(pool) + "/keys"
}

// ListStorageKeys returns the host's keys for a shared storage pool, and the address from which it reaches
// monitor, which has the form IP:PORT. Its fence covers all keys of the pool.
func (c *Client) ListStorageKeys(ctx context.Context, pool, monitor string) (*metalv1.StorageKeyList, error) {
	return call[metalv1.StorageKeyList](ctx, c, http.MethodGet, storageKeysPath(pool)+"?monitor="+url.QueryEscape(monitor), nil)
}

// PutStorageKey stores or replaces the key of a namespace. Disks that are open switch to it.
func (c *Client) PutStorageKey(ctx context.Context, pool, namespace string, spec metalv1.StorageKeySpec) error {
	_, err := c.do(ctx, http.MethodPut, storageKeysPath(pool)+"/"+url.PathEscape(namespace), spec, nil)
	return err
}

// DeleteStorageKey removes the key of a namespace, if the host has it. It is a conflict if the key is in use.
func (c *Client) DeleteStorageKey(ctx context.Context, pool, namespace string) error {
	_, err := c.do(ctx, http.MethodDelete, storageKeysPath(pool)+"/"+url.PathEscape(namespace), nil, nil)
	return err
}

// SetStoragePool starts to move the boot disk of a stopped VM to a shared storage pool. Naming the disk's present
// pool, which is empty for the host, cancels the move. It is a conflict if the VM is not stopped, or has a restore
// point, a restore or another move.
func (c *Client) SetStoragePool(ctx context.Context, id, pool string) (*metalv1.VM, error) {
	return call[metalv1.VM](ctx, c, http.MethodPut, vmPath(id)+"/storage-pool", metalv1.StoragePoolUpdate{StoragePool: pool})
}
