//go:build integration

package metal

import (
	"errors"
	"net"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
)

func TestColdMigration(t *testing.T) {
	t.Parallel()
	p := newPair(t)
	p.boot(p.a.spec(p.address))
	journal := p.journalAfter(0)

	spec := from(p.a, "")
	spec.Resize = &metalv1.Resize{MemoryMiB: 160, DiskMiB: 512}
	m := p.b.migrate("m-1", spec, metalv1.MigrationReady)
	if len(m.Transfers) < 3 || m.Transfers[0].Sequence != 0 || m.DowntimeMS == nil || m.Mode != metalv1.MigrationCold {
		t.Errorf("want the image, a snapshot, the final snapshot and a downtime: %s", toJSON(m))
	}
	p.images.mu.Lock()
	if n := p.images.served["rootfs.qcow2"]; n != 1 {
		t.Errorf("the image was downloaded %d times; the destination must get it from the source", n)
	}
	p.images.mu.Unlock()
	if left := p.a.processes(); len(left) > 0 {
		t.Errorf("the source still has a process: %v", left)
	}
	p.checkJournal(journal)
	for _, h := range []*host{p.a, p.b} {
		h.call(http.StatusConflict, http.MethodPut, vmPath(migratingVM)+"/power", metalv1.Power{State: metalv1.PowerStopped})
		h.call(http.StatusConflict, http.MethodPost, vmPath(migratingVM)+"/snapshots", nil)
		h.call(http.StatusConflict, http.MethodDelete, vmPath(migratingVM), nil)
	}

	// An abort returns to the source's disk as it was at the shutdown.
	p.b.abort("m-1")
	p.b.call(http.StatusConflict, http.MethodPost, migrationPath("m-1")+"/finish", nil)
	if v := p.checkOwner(p.a); v.Desired.MemoryMiB != 128 {
		t.Errorf("the source has %d MiB after an abort", v.Desired.MemoryMiB)
	}
	journal = p.checkJournal(journal)

	if m := p.b.migrate("m-2", spec, metalv1.MigrationReady); m.Transfers[0].Sequence != 1 {
		t.Errorf("the cached image was copied again: %s", toJSON(m))
	}
	p.b.finish("m-2")
	p.b.call(http.StatusConflict, http.MethodPost, migrationPath("m-2")+"/abort", nil)
	if v := p.checkOwner(p.b); v.Desired.MemoryMiB != 160 || v.Desired.DiskMiB != 512 {
		t.Errorf("the VM was not resized: %s", toJSON(v))
	}
	journal = p.checkJournal(journal)

	// A stopped VM has no memory to move, and stays stopped.
	p.b.setPower(migratingVM, metalv1.PowerStopped)
	p.b.waitConverged(migratingVM)
	if m := p.a.migrate("m-3", from(p.b, metalv1.MigrationLive), metalv1.MigrationReady); m.Mode != metalv1.MigrationCold {
		t.Errorf("mode of a stopped VM's migration: %s", m.Mode)
	}
	p.a.finish("m-3")
	if v := p.checkOwner(p.a); v.Observed.State != metalv1.StateStopped {
		t.Errorf("a stopped VM is %s", v.Observed.State)
	}
	p.a.setPower(migratingVM, metalv1.PowerRunning)
	p.checkJournal(journal)
}

// startEcho keeps a TCP connection to the guest busy. The function that it returns ends that, fails
// the test if the connection broke, and returns the longest wait for a reply.
func (p *pair) startEcho() (stop func() time.Duration) {
	p.t.Helper()
	conn, err := p.outside.dial(p.t.Context(), "tcp", net.JoinHostPort(p.address, "7"))
	if err != nil {
		p.t.Fatal(err)
	}
	p.t.Cleanup(func() { _ = conn.Close() })
	var longest time.Duration
	var stopping atomic.Bool
	done := make(chan error, 1)
	go func() {
		var err error
		for tick, last := time.Tick(20*time.Millisecond), false; err == nil && !last; <-tick {
			start := time.Now()
			last = stopping.Load()
			_ = conn.SetDeadline(start.Add(migrationTimeout))
			if _, err = conn.Write([]byte{'\n'}); err == nil {
				_, err = conn.Read(make([]byte, 1))
			}
			longest = max(longest, time.Since(start))
		}
		done <- errors.Join(err, conn.Close())
	}()
	return func() time.Duration {
		p.t.Helper()
		stopping.Store(true)
		if err := <-done; err != nil {
			p.t.Fatalf("the TCP connection broke: %v", err)
		}
		return longest
	}
}
