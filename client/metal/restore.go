package metal

import (
	"context"
	"io"
	"net/http"
	"net/url"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/internal/httpapi"
)

func childPath(vm, collection, id string) string {
	return vmPath(vm) + "/" + collection + "/" + url.PathEscape(id)
}

// CreateRestorePoint captures a VM's disks, or returns the restore point that has the ID already. It is a
// conflict if the VM has no disk yet, or is being migrated, restored or exported.
func (c *Client) CreateRestorePoint(ctx context.Context, vm, id string) (*metalv1.RestorePoint, error) {
	return call[metalv1.RestorePoint](ctx, c, http.MethodPut, childPath(vm, "restore-points", id), nil)
}

// DeleteRestorePoint deletes a restore point, if it exists. The host frees its space in the background.
func (c *Client) DeleteRestorePoint(ctx context.Context, vm, id string) error {
	_, err := c.do(ctx, http.MethodDelete, childPath(vm, "restore-points", id), nil, nil)
	return err
}

// CreateExport opens a view of a VM's disks, or returns the open one that has the ID.
func (c *Client) CreateExport(ctx context.Context, vm, id string, spec metalv1.ExportSpec) (*metalv1.Export, error) {
	return call[metalv1.Export](ctx, c, http.MethodPut, childPath(vm, "exports", id), spec)
}

// OpenExportedDisk returns a disk as a stream of extents, whose format is in the Metal API reference. The
// caller must close it.
func (c *Client) OpenExportedDisk(ctx context.Context, vm, id, disk string) (io.ReadCloser, error) {
	return c.http.Open(ctx, httpapi.Request{Method: http.MethodGet, Path: childPath(vm, "exports", id) + "/disks/" + url.PathEscape(disk)})
}

// OpenExportedFile returns the content of one of [metalv1.Export.Files]. The caller must close it.
func (c *Client) OpenExportedFile(ctx context.Context, vm, id, file string) (io.ReadCloser, error) {
	return c.http.Open(ctx, httpapi.Request{Method: http.MethodGet, Path: childPath(vm, "exports", id) + "/files/" + url.PathEscape(file)})
}

// DeleteExport ends an export, if it exists.
func (c *Client) DeleteExport(ctx context.Context, vm, id string) error {
	_, err := c.do(ctx, http.MethodDelete, childPath(vm, "exports", id), nil, nil)
	return err
}

// CreateRestore prepares a restore, or returns the VM's latest one if that has the ID.
func (c *Client) CreateRestore(ctx context.Context, vm, id string, spec metalv1.RestoreSpec) (*metalv1.Restore, error) {
	return call[metalv1.Restore](ctx, c, http.MethodPut, childPath(vm, "restores", id), spec)
}

// UploadDisk durably stores one disk of a restore from a stream of extents. Omitted ranges are zero. After
// an error, upload the disk again from its start.
func (c *Client) UploadDisk(ctx context.Context, vm, id, disk string, extents io.Reader) error {
	_, err := c.http.Do(ctx, httpapi.Request{
		Method: http.MethodPut, Path: childPath(vm, "restores", id) + "/disks/" + url.PathEscape(disk),
		Header: http.Header{"Content-Type": {"application/octet-stream"}}, Stream: extents, Size: -1,
	}, nil)
	return err
}

// CommitRestore makes the host replace the VM's disks, which cannot be undone. It starts a new generation of
// the VM. It is a conflict if a disk is missing.
func (c *Client) CommitRestore(ctx context.Context, vm, id string) (*metalv1.Restore, error) {
	return call[metalv1.Restore](ctx, c, http.MethodPost, childPath(vm, "restores", id)+"/commit", nil)
}

// DeleteRestore cancels a restore, if it exists. It is a conflict if the restore has been committed.
func (c *Client) DeleteRestore(ctx context.Context, vm, id string) error {
	_, err := c.do(ctx, http.MethodDelete, childPath(vm, "restores", id), nil, nil)
	return err
}
