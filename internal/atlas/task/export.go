package task

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"strings"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/extent"
)

// Export identifies an export of a VM's disks on its host.
type Export struct {
	Client         *metal.Client
	Host, VMID, ID string
}

// NewExport returns an export of vm with an unused ID. It does not contact the host.
func NewExport(connect atlas.Connect, host *atlas.Host, vm *atlas.VM) Export {
	return Export{Client: connect(host), Host: host.Name, VMID: vm.Status.ID, ID: strings.ToLower(rand.Text())}
}

// Extents returns the data of one of the exported disks.
func (e Export) Extents(ctx context.Context, disk metalv1.DiskSize) extent.Seq {
	return func(yield func(extent.Extent, error) bool) {
		body, err := e.Client.OpenExportedDisk(ctx, e.VMID, e.ID, disk.Name)
		if err != nil {
			yield(extent.Extent{}, HostError(e.Host, err))
			return
		}
		defer body.Close()
		for next, err := range extent.Decode(body, disk.SizeMiB<<20) {
			if err != nil {
				err = fmt.Errorf("read from host %q: %w", e.Host, err)
			}
			if !yield(next, err) {
				return
			}
		}
	}
}

// File opens one of the exported files.
func (e Export) File(ctx context.Context, name string) (io.ReadCloser, error) {
	body, err := e.Client.OpenExportedFile(ctx, e.VMID, e.ID, name)
	return body, HostError(e.Host, err)
}

// Close tries to end the export, even if ctx is done. If that fails, the host expires it.
func (e Export) Close(ctx context.Context) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 5*time.Second)
	defer cancel()
	_ = e.Client.DeleteExport(ctx, e.VMID, e.ID)
}
