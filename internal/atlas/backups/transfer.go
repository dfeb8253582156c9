package backups

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/backups/repository"
	"freehold.dev/freehold/internal/atlas/snapshots"
	"freehold.dev/freehold/internal/atlas/task"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// stallTimeout is how long a copy may make no progress.
	stallTimeout = 5 * time.Minute
	// outageLimit is how long a transfer waits for the blob store. It is shorter, so that the cause is reported.
	outageLimit = 4 * time.Minute
	// checkStallTimeout is longer, because a verification reports its progress only once for each GiB.
	checkStallTimeout = time.Hour
)

// transfer runs work, which stores in done how many of total bytes it has passed. It shows that as the
// progress of b, which the caller must clear, and cancels work if it stalls or b is deleted. If yields is set, it
// also does so when a snapshot needs the VM.
func (s *Service) transfer(ctx context.Context, b *atlas.Backup, total int64, yields bool, work func(ctx context.Context, done *atomic.Int64) error) error {
	timeout := stallTimeout
	if wasStored(b) {
		timeout = checkStallTimeout
	}
	var outage atomic.Pointer[error] // the error of the blob store that is being retried
	progress := atlasv1.Progress{TotalBytes: total}
	report := func(ctx context.Context, done int64) error {
		if done != progress.Bytes {
			progress.Bytes = done
			outage.Store(nil)
		}
		err := s.edit(ctx, b, func(b *atlas.Backup) {
			if b.Status.State == atlasv1.BackupRunning {
				setCopying(b, outage.Load())
			}
			b.Status.Progress = &progress
		})
		if errors.Is(err, errDeleted) { // a transfer can outlast an outage of the database
			return err
		}
		if yields {
			return s.yieldToSnapshot(ctx, b)
		}
		return nil
	}
	ctx = repository.WithRetries(ctx, outageLimit, func(err error) { outage.Store(&err) })
	return task.Transfer(ctx, timeout, report, work)
}

// yieldToSnapshot returns a [waitError] if copying b would make a snapshot miss its deadline. A host cannot do both
// at once, and only the backup can be taken later.
func (s *Service) yieldToSnapshot(ctx context.Context, b *atlas.Backup) error {
	vm := &atlas.VM{Name: b.Spec.VirtualMachine, UID: b.Status.VirtualMachineUID}
	// Without the database, no snapshot can be taken either.
	all, _ := view(ctx, s.cfg.Store, func(r store.Reader) ([]*atlas.Snapshot, error) { return snapshots.Of(r, vm) })
	if i := slices.IndexFunc(all, snapshots.IsUrgent); i >= 0 {
		return waitFor("snapshot %q", all[i].Name)
	}
	return nil
}

// setCopying marks b as running. outage is the error of the blob store that holds it up, or nil.
func setCopying(b *atlas.Backup, outage *error) {
	if outage == nil {
		setState(b, atlasv1.BackupRunning, reasonCopying, "copying the disks")
		return
	}
	setState(b, atlasv1.BackupRunning, reasonRetrying, fmt.Sprintf("waiting for the blob store: %s", *outage))
}
