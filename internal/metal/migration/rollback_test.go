package migration

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/headroom"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit"
)

// fullStore accepts one update each time that the headroom file shrinks.
type fullStore struct {
	store.Store
	headroomPath string
	headroomSize int64
}

func (s *fullStore) Update(ctx context.Context, f func(store.Tx) error) error {
	info, err := os.Stat(s.headroomPath)
	if err != nil {
		return err
	}
	if info.Size() == s.headroomSize {
		return store.ErrFull
	}
	s.headroomSize = info.Size()
	return s.Store.Update(ctx, f)
}

// newFullDestination returns a destination whose disk has filled up after migration "m" was created.
func newFullDestination(t *testing.T, source Peer) *Destination {
	t.Helper()
	dir := t.TempDir()
	full := &fullStore{
		Store:        testkit.Store(t, Records.Kind, vm.Records.Kind),
		headroomPath: filepath.Join(dir, "deletion.headroom"), headroomSize: 8 << 20,
	}
	if err := os.WriteFile(full.headroomPath, make([]byte, full.headroomSize), 0o600); err != nil {
		t.Fatal(err)
	}
	r := &Record{Status: Progress{Step: StepLock}}
	r.Name = "m"
	r.Spec.VirtualMachineID = "vm"
	if err := full.Store.Update(t.Context(), func(tx store.Tx) error { return Records.Create(tx, r) }); err != nil {
		t.Fatal(err)
	}
	return NewDestination(DestinationConfig{
		Store: headroom.In(dir).Wrap(full), Peer: func(string, Request) Peer { return source },
		Wait: time.Minute, Now: time.Now, Logger: slog.New(slog.DiscardHandler),
	})
}

// refusingSource refuses to be locked.
type refusingSource struct {
	Peer
	unlocked bool
}

func (*refusingSource) Lock(context.Context, metalv1.SourceLock) (*metalv1.SourceVM, error) {
	return nil, vm.ErrConflict
}

func (*refusingSource) Start(context.Context) error { return nil }

func (s *refusingSource) Unlock(context.Context) error {
	s.unlocked = true
	return nil
}

func TestRollbackOnFullDisk(t *testing.T) {
	for name, abort := range map[string]bool{"failed": false, "aborted": true} {
		t.Run(name, func(t *testing.T) {
			source := &refusingSource{}
			d := newFullDestination(t, source)
			if abort {
				if _, err := d.Abort(t.Context(), "m", false); err != nil {
					t.Fatalf("abort: %v", err)
				}
			}
			var lastErr error
			for range 10 {
				_, lastErr = d.Reconcile(t.Context(), "m")
			}
			r, err := load(t.Context(), d.Store, Records, "m")
			if err != nil {
				t.Fatal(err)
			}
			if r.Status.Step != StepRolledBack || !source.unlocked {
				t.Errorf("step = %s, source unlocked = %t, last error = %v; want a complete rollback", r.Status.Step, source.unlocked, lastErr)
			}
		})
	}
}
