package migration

import (
	"cmp"
	"context"
	"fmt"
	"path/filepath"
	"slices"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/vm"
)

// Snapshot returns the snapshot that follows the received one, while the guest keeps running.
func (s *Source) Snapshot(ctx context.Context, ref Ref, received int) (*metalv1.SourceSnapshot, error) {
	r, err := s.load(ctx, ref)
	if err != nil {
		return nil, err
	}
	if err := cmp.Or(r.Status.expect(Locked), r.Status.checkReceived(received)); err != nil {
		return nil, err
	}
	if received < r.Status.Snapshot.Sequence {
		return &r.Status.Snapshot, nil
	}
	return s.nextSnapshot(ctx, ref, r.Status, received, false)
}

func (st SourceStatus) expect(want SourceState) error {
	if st.State != want {
		return wrongState(st.State)
	}
	return nil
}

// checkReceived accepts the latest snapshot, or the one before it in a repeated request.
func (st SourceStatus) checkReceived(received int) error {
	if latest := st.Snapshot.Sequence; received != latest && received != latest-1 {
		return conflictf("received_sequence is %d, but the latest snapshot is %d", received, latest)
	}
	return nil
}

// nextSnapshot stores a snapshot of the layers that the destination lacks, unless a concurrent
// request has done so.
func (s *Source) nextSnapshot(ctx context.Context, ref Ref, before SourceStatus, received int, final bool) (*metalv1.SourceSnapshot, error) {
	layers, others, err := s.ExportDisk(ctx, ref.VM, !final)
	if err != nil {
		return nil, fmt.Errorf("export the disk: %w", err)
	}
	next := before
	if received == before.Snapshot.Sequence {
		for _, f := range before.Snapshot.Files[:before.Layers] {
			next.Received = append(next.Received, f.Name)
		}
	}
	layers = slices.DeleteFunc(layers, func(path string) bool { return slices.Contains(next.Received, filepath.Base(path)) })
	next.Paths = slices.Concat(layers, others)
	next.Layers = len(layers)
	next.Final = final
	if next.Snapshot, err = s.Sender.Describe(next.Paths); err != nil {
		return nil, fmt.Errorf("describe snapshot files: %w", err)
	}
	next.Snapshot.Sequence = before.Snapshot.Sequence + 1
	r, err := s.update(ctx, ref, func(tx store.Tx, st *SourceStatus) error {
		if err := st.expect(before.State); err != nil {
			return err
		}
		if st.Snapshot.Sequence != before.Snapshot.Sequence {
			return nil // a concurrent request has stored the snapshot
		}
		machine, err := vm.Get(tx, ref.VM)
		if err != nil {
			return err
		}
		*st = next
		st.Snapshot.PoweredOff = final && vm.PowerState(machine) != metalv1.State(machine.Spec.Power)
		return nil
	})
	if err != nil {
		return nil, err
	}
	return &r.Status.Snapshot, nil
}

// Stop stops the VM, removes its network and returns the final snapshot. After a live transfer, it
// kills the paused process, and the snapshot has no files.
func (s *Source) Stop(ctx context.Context, ref Ref, received int) (*metalv1.SourceSnapshot, error) {
	r, err := s.update(ctx, ref, func(tx store.Tx, st *SourceStatus) error {
		switch st.State {
		case Locked:
			st.State = Stopped
			return cmp.Or(st.checkReceived(received), vm.SetHold(tx, ref.VM, vm.HoldStopped))
		case Sent:
			*st = SourceStatus{State: Stopped, Final: true, Snapshot: metalv1.SourceSnapshot{Sequence: st.Snapshot.Sequence + 1, Files: []metalv1.SourceFile{}}}
			return vm.SetHold(tx, ref.VM, vm.HoldKilled)
		}
		return st.expect(Stopped)
	})
	if err != nil {
		return nil, err
	}
	if _, err := awaitHold(ctx, s.Store, s.Wait, ref.VM, "shut down"); err != nil {
		return nil, err
	}
	if r.Status.Final {
		return &r.Status.Snapshot, nil
	}
	if err := r.Status.checkReceived(received); err != nil {
		return nil, err
	}
	return s.nextSnapshot(ctx, ref, r.Status, received, true)
}
