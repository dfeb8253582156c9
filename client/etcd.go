package client

import (
	"context"
	"io"
	"net/http"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// EtcdSnapshots returns the collection of a tenant's etcd snapshots.
func EtcdSnapshots(c *Client, tenant string) Collection[cloudv1.EtcdSnapshotSpec, cloudv1.EtcdSnapshotStatus] {
	return Collection[cloudv1.EtcdSnapshotSpec, cloudv1.EtcdSnapshotStatus]{c: c, path: tenantPath(tenant) + "/etcd-snapshots"}
}

// EtcdRestores returns the collection of a tenant's etcd restores.
func EtcdRestores(c *Client, tenant string) Collection[cloudv1.EtcdRestoreSpec, cloudv1.EtcdRestoreStatus] {
	return Collection[cloudv1.EtcdRestoreSpec, cloudv1.EtcdRestoreStatus]{c: c, path: tenantPath(tenant) + "/etcd-restores"}
}

// DownloadEtcdSnapshot streams a decrypted etcd snapshot, which requires the admin role. Reading
// fails if the download is incomplete. The caller must close the reader.
func (c *Client) DownloadEtcdSnapshot(ctx context.Context, tenant, name string) (io.ReadCloser, error) {
	path := EtcdSnapshots(c, tenant).objectPath(name) + "/data"
	return c.http.Open(ctx, request{Method: http.MethodGet, Path: path, Header: http.Header{"Accept": {"application/octet-stream"}}})
}

// UploadEtcdSnapshot creates an etcd snapshot from a snapshot file or a member's database file, which
// requires the admin role. size is the length of r, or -1 if it is unknown. It has no timeout and
// does not retry; a failed upload stores nothing and can be repeated.
func (c *Client) UploadEtcdSnapshot(ctx context.Context, tenant, name string, r io.Reader, size int64) error {
	return c.upload(ctx, EtcdSnapshots(c, tenant).objectPath(name)+"/data", r, size)
}
