//go:build integration

package sqlite_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/testkit/bubble"
)

// smallDisk mounts a file system of a few MiB.
func smallDisk(t *testing.T, size string) string {
	t.Helper()
	dir := t.TempDir()
	if err := unix.Mount("tmpfs", dir, "tmpfs", 0, "size="+size); err != nil {
		t.Fatalf("mount a tmpfs (requires root): %v", err)
	}
	t.Cleanup(func() {
		if err := unix.Unmount(dir, 0); err != nil {
			t.Errorf("unmount: %v", err)
		}
	})
	return dir
}

func TestFullDisk(t *testing.T) {
	ctx := context.Background()
	dir := smallDisk(t, "8m")
	path, ballast := filepath.Join(dir, "store.db"), filepath.Join(dir, "ballast")
	if err := os.WriteFile(ballast, make([]byte, 3<<20), 0o600); err != nil {
		t.Fatal(err)
	}
	s, err := sqlite.Open(ctx, path, sqlite.Options{Kinds: tenants})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = s.Close() }()
	d := &disk{store: s, acked: map[string]bool{}}

	refused := d.fill(t)
	if refused == 0 {
		t.Fatal("the disk was not filled")
	}
	d.check(t)
	// Writes that do not fit still fail cleanly.
	if err := d.write("still-full"); err != nil && !errors.Is(err, store.ErrFull) {
		t.Errorf("on a full disk: %v, want ErrFull or success", err)
	}

	if err := os.Remove(ballast); err != nil {
		t.Fatal(err)
	}
	for i := range 20 {
		if err := d.write(fmt.Sprintf("room-again-%d", i)); err != nil {
			t.Fatalf("after freeing space: %v", err)
		}
	}
	d.check(t)

	if d.fill(t) == 0 {
		t.Fatal("the disk was not filled a second time")
	}
	if err := s.Close(); err != nil {
		t.Logf("close on a full disk: %v", err)
	}
	s, err = sqlite.Open(ctx, path, sqlite.Options{Kinds: tenants})
	if err != nil {
		t.Fatalf("open on a full disk: %v", err)
	}
	d.store = s
	d.check(t)
}

func TestShrinkOnAFullDisk(t *testing.T) {
	dir := smallDisk(t, "48m")
	bubble.Test(t, func(t *testing.T) {
		path := filepath.Join(dir, "store.db")
		s, err := sqlite.Open(t.Context(), path, sqlite.Options{Kinds: tenants, Reserve: true})
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close()
		update := func(f func(store.Tx) error) {
			t.Helper()
			if err := s.Update(t.Context(), f); err != nil {
				t.Fatal(err)
			}
		}
		// The last blob has to move to the front.
		for i := range 16 {
			update(func(tx store.Tx) error { return tx.PutBlob(fmt.Sprint(i), make([]byte, 1<<20)) })
		}
		if err := os.WriteFile(filepath.Join(dir, "ballast"), make([]byte, 48<<20), 0o600); !errors.Is(err, unix.ENOSPC) {
			t.Fatalf("filling the disk: %v", err)
		}
		for i := range 15 {
			update(func(tx store.Tx) error { return tx.DeleteBlob(fmt.Sprint(i)) })
		}
		<-time.After(time.Minute)
		file, errFile := os.Stat(path)
		reserve, errReserve := os.Stat(path + ".reserve")
		if err := errors.Join(errFile, errReserve, s.Check(t.Context())); err != nil {
			t.Fatal(err)
		}
		if file.Size() > 4<<20 || reserve.Size() != 3<<20 {
			t.Errorf("the database has %d bytes and the reserve %d; want at most 4 MiB, and 3 MiB", file.Size(), reserve.Size())
		}
	})
}

// disk is a store on a small disk. It records which writes were acknowledged.
type disk struct {
	store store.Store
	mu    sync.Mutex
	acked map[string]bool
}

// write creates two objects of 1 KiB in one transaction.
func (d *disk) write(name string) error {
	body := append(append([]byte{'"'}, bytes.Repeat([]byte{'x'}, 1024)...), '"')
	err := d.store.Update(context.Background(), func(tx store.Tx) error {
		return errors.Join(
			tx.Create(&store.Object{Kind: "tenant", Name: name + "/left", Spec: body}),
			tx.Create(&store.Object{Kind: "tenant", Name: name + "/right", Spec: body}),
		)
	})
	d.mu.Lock()
	defer d.mu.Unlock()
	d.acked[name] = err == nil
	return err
}

// fill writes concurrently until every writer has failed a few times, and returns the number of
// failures.
func (d *disk) fill(t *testing.T) int {
	t.Helper()
	var writing sync.WaitGroup
	var mu sync.Mutex
	total := 0
	prefix := fmt.Sprintf("fill-%d", len(d.acked))
	for i := range 8 {
		writing.Go(func() {
			refused := 0
			for j := 0; j < 2000 && refused < 5; j++ {
				err := d.write(fmt.Sprintf("%s-%d-%d", prefix, i, j))
				if err == nil {
					continue
				}
				refused++
				if !errors.Is(err, store.ErrFull) {
					t.Errorf("on a full disk: %v, want ErrFull", err)
				}
			}
			mu.Lock()
			total += refused
			mu.Unlock()
		})
	}
	writing.Wait()
	return total
}

// check verifies that exactly the acknowledged writes are stored.
func (d *disk) check(t *testing.T) {
	t.Helper()
	stored := map[string]int{}
	if err := d.store.View(context.Background(), func(r store.Reader) error {
		l, err := r.List(store.Query{Kind: "tenant"})
		if err != nil {
			return err
		}
		for _, o := range l.Objects {
			stored[filepath.Dir(o.Name)]++
		}
		return nil
	}); err != nil {
		t.Fatalf("read on a full disk: %v", err)
	}
	for name, success := range d.acked {
		if want := map[bool]int{true: 2, false: 0}[success]; stored[name] != want {
			t.Errorf("%s: acknowledged = %v, but %d objects are stored", name, success, stored[name])
		}
	}
}
