package export

import (
	"context"
	"errors"
	"fmt"
	"os"
	"syscall"

	"freehold.dev/freehold/internal/kernel/extent"
)

type disk struct {
	extents func(context.Context) extent.Seq
	// busy holds a value while the disk is being read.
	busy chan struct{}
}

func newDisk(extents func(context.Context) extent.Seq) *disk {
	return &disk{extents: extents, busy: make(chan struct{}, 1)}
}

func (d *disk) acquire(ctx context.Context) error {
	select {
	case d.busy <- struct{}{}:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

func (d *disk) release() { <-d.busy }

func (m *Manager) use(vmID, id string) (*export, error) {
	e := m.find(vmID, id)
	if e == nil {
		return nil, notFoundf("the virtual machine has no export %.64q; exports end when the host daemon restarts", id)
	}
	if !e.isOpen() {
		return nil, context.Cause(e.lifetime)
	}
	m.markUsed(e)
	return e, nil
}

// OpenFile opens the kernel or initrd of an export, or returns ErrNotFound.
func (m *Manager) OpenFile(vmID, id, name string) (*os.File, error) {
	e, err := m.use(vmID, id)
	if err != nil {
		return nil, err
	}
	if e.files[name] == "" {
		return nil, notFoundf("the export has no file %.64q", name)
	}
	return os.Open(e.files[name])
}

// ReadDisk returns the content of a disk, or ErrNotFound. Readers of one disk take turns. The errors of the
// sequence are safe to show to clients.
func (m *Manager) ReadDisk(ctx context.Context, vmID, id, name string) (extent.Seq, error) {
	e, err := m.use(vmID, id)
	if err != nil {
		return nil, err
	}
	d := e.disks[name]
	if d == nil {
		return nil, notFoundf("the export has no disk %.64q", name)
	}
	return func(yield func(extent.Extent, error) bool) {
		reading, cancel := context.WithCancel(e.lifetime)
		defer cancel()
		defer context.AfterFunc(ctx, cancel)()
		// Read in another goroutine, so that a stalled consumer cannot keep the disk open after the export has ended.
		extents := make(chan extent.Extent)
		consumed := make(chan struct{}, 1)
		var failure error
		go func() {
			defer close(extents)
			failure = d.send(reading, extents, consumed)
		}()
		for next := range extents {
			m.markUsed(e)
			if !yield(next, nil) {
				return
			}
			consumed <- struct{}{}
		}
		if failure != nil {
			yield(extent.Extent{}, m.explain(ctx, e, name, failure))
		}
	}, nil
}

// send reads the disk, and waits for each extent to be consumed before it reuses its data.
func (d *disk) send(ctx context.Context, extents chan<- extent.Extent, consumed <-chan struct{}) error {
	if err := d.acquire(ctx); err != nil {
		return err
	}
	defer d.release()
	for e, err := range d.extents(ctx) {
		if err != nil {
			return err
		}
		extents <- e
		select {
		case <-consumed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return ctx.Err()
}

// explain ends an export whose disk cannot be read, and returns an error without host paths.
func (m *Manager) explain(ctx context.Context, e *export, name string, failure error) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if e.isOpen() {
		m.cfg.Logger.WarnContext(ctx, "failed to read an exported disk", "vm", e.vmID, "disk", name, "error", failure)
		reason := "disk %s could not be read; see the host's log"
		if e.minFreeBytes > 0 && errors.Is(failure, syscall.EINVAL) { // how NBD reports a broken view
			reason = "the host could not keep the data that the guest overwrote on disk %s; free space on the host, or try again when the guest writes less"
		}
		e.end(fmt.Sprintf(reason, name))
	}
	return context.Cause(e.lifetime)
}
