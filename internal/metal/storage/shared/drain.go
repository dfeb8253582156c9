package shared

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/metal/storage/nbd"
	"freehold.dev/freehold/internal/metal/vm"
)

const (
	// drainTimeout is how long the disks have to show that their requests complete.
	drainTimeout = 5 * time.Second
	drainPoll    = 20 * time.Millisecond
)

// CheckDrain implements [vm.SharedStorage]. It does not lock the disks' directories, so it does not delay the monitor.
func (d *Disks) CheckDrain(ctx context.Context, vmID string) error {
	if fault := d.Fault(vmID); fault != nil {
		return fault
	}
	r, err := vm.Load(ctx, d.Store, vmID)
	if errors.Is(err, vm.ErrNotFound) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("load VM: %w", err)
	}
	if !hasGuest(r) || !mayHaveSharedDisks(r) {
		return nil
	}
	luns, err := d.Opened(r.Spec.Slot)
	if err != nil {
		return err
	}
	var checks errgroup.Group
	for _, lun := range luns {
		checks.Go(func() error { return checkDrain(ctx, d.dir(r.Spec.Slot, lun)) })
	}
	err = checks.Wait()
	return cmp.Or(ctx.Err(), err)
}

// checkDrain returns nil once the daemon in dir has completed a read, which shows that it can reach the pool, and all
// requests that were pending at the start, which may be waiting for other OSDs.
func checkDrain(ctx context.Context, dir string) error {
	state, err := readState(dir)
	if state.Pool == "" {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, drainTimeout)
	defer cancel()
	started := time.Now()
	for {
		var requests []request
		// An error here means that the daemon does not respond, or is being replaced.
		err := ping(ctx, filepath.Join(dir, socketName))
		elapsed := time.Since(started)
		if err == nil {
			requests, err = pendingRequests(ctx, filepath.Join(dir, adminSocket))
		}
		if fault := judge(state, requests); fault != nil {
			return fault
		}
		isEarlier := func(r request) bool { return r.AgeSeconds >= elapsed.Seconds() }
		if err == nil && !slices.ContainsFunc(requests, isEarlier) {
			return nil
		}
		select {
		case <-ctx.Done():
			return unavailablef("storage pool %s does not respond to this host's requests for %s", state.Pool, describe(state.Name))
		case <-time.After(drainPoll):
		}
	}
}

// ping returns nil if the daemon completes a read, even with an error. A request that fails does not hold up QEMU.
func ping(ctx context.Context, socket string) error {
	conn, err := fspath.Dial(ctx, socket)
	if err != nil {
		return fmt.Errorf("connect to the storage daemon: %w", err)
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	client, err := nbd.Connect(conn, "", "")
	if err != nil {
		return fmt.Errorf("open the storage daemon's export: %w", err)
	}
	return client.Ping()
}
