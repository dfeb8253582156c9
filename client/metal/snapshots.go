package metal

import (
	"context"
	"net/http"
	"net/url"

	metalv1 "freehold.dev/freehold/api/metal"
)

func snapshotPath(id string) string { return "/v1/snapshots/" + url.PathEscape(id) }

// CreateSnapshot snapshots a VM. Artifact sizes and digests appear later; poll GetSnapshot for them.
func (c *Client) CreateSnapshot(ctx context.Context, vmID string, req metalv1.SnapshotRequest) (*metalv1.Snapshot, error) {
	return call[metalv1.Snapshot](ctx, c, http.MethodPost, vmPath(vmID)+"/snapshots", req)
}

// GetSnapshot returns a snapshot and its upload progress.
func (c *Client) GetSnapshot(ctx context.Context, id string) (*metalv1.Snapshot, error) {
	return call[metalv1.Snapshot](ctx, c, http.MethodGet, snapshotPath(id), nil)
}

// UploadSnapshot starts a background upload, or resumes one that has the same upload IDs.
func (c *Client) UploadSnapshot(ctx context.Context, id string, upload metalv1.SnapshotUpload) (*metalv1.Snapshot, error) {
	return call[metalv1.Snapshot](ctx, c, http.MethodPost, snapshotPath(id)+"/upload", upload)
}

// DeleteSnapshot deletes a snapshot. It fails with [metalv1.CodeConflict] during an upload.
func (c *Client) DeleteSnapshot(ctx context.Context, id string) error {
	_, err := c.do(ctx, http.MethodDelete, snapshotPath(id), nil, nil)
	return err
}
