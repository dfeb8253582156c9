//go:build integration

package metal

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"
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

func TestLiveMigration(t *testing.T) {
	t.Parallel()
	p := newPair(t)
	spec := p.a.spec(p.address)
	spec.Network = firewalled(p.address, "", "", metalv1.EgressUplink, rules{allow("tcp", "", outsidePrefix4)}, rules{})
	p.boot(spec)
	boot, journal := p.bootID(p.address), p.journalAfter(0)
	stopEcho := p.startEcho()

	// Only its tracked state can admit the connection from here on.
	closed := firewalled(p.address, "", "", metalv1.EgressUplink, rules{allow("tcp", "80", outsidePrefix4)}, rules{})
	p.a.must(p.a.atlas().SetNetwork(t.Context(), migratingVM, closed))
	p.a.waitConverged(migratingVM)

	for i, move := range []struct{ from, to *host }{{p.a, p.b}, {p.b, p.a}} {
		id := fmt.Sprint("m-", i)
		m := move.to.migrate(id, from(move.from, metalv1.MigrationLive), metalv1.MigrationReady)
		if m.Mode != metalv1.MigrationLive || m.DowntimeMS == nil || !m.Transfers[len(m.Transfers)-1].Completed {
			t.Errorf("want a live migration with a downtime: %s", toJSON(m))
		}
		t.Log(toJSON(m))
		move.to.finish(id)
		p.checkOwner(move.to)
		journal = p.checkJournal(journal)
	}
	if again := p.bootID(p.address); again != boot {
		t.Errorf("the guest rebooted: boot ID %s, then %s", boot, again)
	}

	// A migration that cannot finish in time leaves the guest running.
	slow := from(p.a, metalv1.MigrationLive)
	slow.ThroughputMiBps, slow.TimeoutSeconds = 2, 2
	timedOut := p.b.migrate("slow", slow, metalv1.MigrationFailed)
	if timedOut.Error.Reason != metalv1.ReasonLiveTimeout || !strings.Contains(timedOut.Error.Message, "timeout_seconds") {
		t.Errorf("error of a migration that timed out: %s", toJSON(timedOut))
	}
	p.checkOwner(p.a)
	stopEcho()

	// The guest's page cache could hide a disk that was mirrored wrongly.
	journal = p.checkJournal(journal)
	p.a.must(p.a.atlas().RestartVM(t.Context(), migratingVM))
	p.a.waitConverged(migratingVM)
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
