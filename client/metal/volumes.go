package metal

import (
	"context"
	"net/http"
	"net/url"

	metalv1 "freehold.dev/freehold/api/metal"
)

func volumePath(id string) string { return "/v1/volumes/" + url.PathEscape(id) }

func moveQuery(move string) string { return "?move=" + url.QueryEscape(move) }

// CreateVolume creates an empty volume, or starts to copy one from spec.Source. It returns an existing
// volume with the same size and move; any other is a conflict. It fails with
// [metalv1.CodeInsufficientCapacity] if the volume does not fit.
func (c *Client) CreateVolume(ctx context.Context, id string, spec metalv1.VolumeSpec) (*metalv1.Volume, error) {
	return call[metalv1.Volume](ctx, c, http.MethodPut, volumePath(id), spec)
}

// GetVolume returns a volume with its manifest.
func (c *Client) GetVolume(ctx context.Context, id string) (*metalv1.Volume, error) {
	return call[metalv1.Volume](ctx, c, http.MethodGet, volumePath(id), nil)
}

// ListVolumes returns all volumes on the host, sorted by ID.
func (c *Client) ListVolumes(ctx context.Context) ([]metalv1.Volume, error) {
	var list metalv1.VolumeList
	_, err := c.do(ctx, http.MethodGet, "/v1/volumes", nil, &list)
	return list.Volumes, err
}

// UpdateVolume grows a volume that is ready, or replaces its manifest. Growth starts a new generation
// of the volume's VM, and fails with [metalv1.CodeInsufficientCapacity] if it does not fit.
func (c *Client) UpdateVolume(ctx context.Context, id string, update metalv1.VolumeUpdate) (*metalv1.Volume, error) {
	return call[metalv1.Volume](ctx, c, http.MethodPatch, volumePath(id), update)
}

// DeleteVolume starts to delete a volume and its data. It is a conflict if a VM holds the volume, or if
// move differs from the volume's, which is empty for one that is ready.
func (c *Client) DeleteVolume(ctx context.Context, id, move string) error {
	_, err := c.do(ctx, http.MethodDelete, volumePath(id)+moveQuery(move), nil, nil)
	return err
}

// ExportVolume makes a detached volume read-only, and lets another host copy it. It is idempotent. See
// [metalv1.VolumeState] for the steps of a move.
func (c *Client) ExportVolume(ctx context.Context, id string, export metalv1.VolumeExport) (*metalv1.Volume, error) {
	return call[metalv1.Volume](ctx, c, http.MethodPost, volumePath(id)+"/export", export)
}

// ActivateVolume makes the exported or received copy of a move ready. It has no effect on a volume that
// is not part of any move.
func (c *Client) ActivateVolume(ctx context.Context, id, move string) (*metalv1.Volume, error) {
	return call[metalv1.Volume](ctx, c, http.MethodPost, volumePath(id)+"/activate"+moveQuery(move), nil)
}

// SetVolumes replaces a VM's volumes, without a restart. It is a conflict if one is missing, is not ready
// or is held by another VM. A volume stays attached while the guest agent reports it as mounted.
func (c *Client) SetVolumes(ctx context.Context, id string, volumes []metalv1.VolumeAttachment) (*metalv1.VM, error) {
	return call[metalv1.VM](ctx, c, http.MethodPut, vmPath(id)+"/volumes", metalv1.VolumeAttachments{Volumes: nonNil(volumes)})
}

// DescribeExport returns the file of an exported volume. It calls the coordination API, as the
// destination of the move.
func (c *Client) DescribeExport(ctx context.Context, id, move string) (*metalv1.SourceSnapshot, error) {
	return call[metalv1.SourceSnapshot](ctx, c, http.MethodGet, volumePath(id)+"/files"+moveQuery(move), nil)
}

// StreamExport returns a ticket for the transfer of the file that DescribeExport returns.
func (c *Client) StreamExport(ctx context.Context, id, move string, req metalv1.StreamRequest) (*metalv1.Stream, error) {
	return call[metalv1.Stream](ctx, c, http.MethodPost, volumePath(id)+"/stream"+moveQuery(move), req)
}
