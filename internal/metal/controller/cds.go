package controller

import (
	"context"
	"errors"
	"fmt"
	"time"

	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/vm"
)

// loadedCDs identifies a set of discs and the process that has them, if any.
type loadedCDs struct {
	digest    string
	startedAt time.Time
}

func wantedCDs(r *vm.Record, process vm.Instance) loadedCDs {
	return loadedCDs{digest: r.Spec.CDDigest(), startedAt: process.StartedAt}
}

// loadCDs fetches the VM's discs and puts them into the drives of its process, if it has one. A drive whose
// disc is not available yet is emptied, so that the guest cannot boot from the former one.
func (c *Controller) loadCDs(ctx context.Context, r *vm.Record, process vm.Instance, cached *cache) error {
	cached.cds = loadedCDs{}
	cds, fetchErr := c.fetchCDs(ctx, r)
	// A disc that is open stays readable, even if the library has lost it or is closing.
	keepsDiscs := fetchErr != nil && r.Status.Checkpoint.CDDigest == r.Spec.CDDigest()
	if process.State != vm.Absent && !keepsDiscs {
		if err := c.cfg.Hypervisor.ChangeCDs(ctx, r.Name, cds); err != nil {
			return err
		}
	}
	if fetchErr != nil {
		return fetchErr
	}
	cached.cds = wantedCDs(r, process)
	return nil
}

// fetchCDs returns the discs that the host has, by drive, and starts to download the others. A failure takes
// precedence over image.ErrFetching.
func (c *Controller) fetchCDs(ctx context.Context, r *vm.Record) (cds map[int]image.Files, failure error) {
	cds = map[int]image.Files{}
	for _, cd := range r.Spec.CDs {
		files, err := c.cfg.Images.Ensure(ctx, vm.CDImage(cd), r.Name)
		switch {
		case err == nil:
			cds[cd.Drive] = files
		case failure == nil || errors.Is(failure, image.ErrFetching):
			failure = fmt.Errorf("CD drive %d: %w", cd.Drive, err)
		}
	}
	return cds, failure
}

// pinCDs protects the VM's discs from pruning, and releases its former ones.
func (c *Controller) pinCDs(ctx context.Context, r *vm.Record, cached *cache) error {
	cached.pinnedCDs = r.Spec.InsertedCDs()
	if err := c.cfg.Images.Release(ctx, r.Name, r.Spec.ImageRefs()...); err != nil {
		return fmt.Errorf("release former discs: %w", err)
	}
	if _, err := c.fetchCDs(ctx, r); !errors.Is(err, image.ErrFetching) {
		return err
	}
	return nil
}
