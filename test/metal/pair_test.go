//go:build integration

package metal

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// migratingVM is the ID of the VM that a pair moves.
const migratingVM = "web"

// migrationTimeout covers a guest's shutdown and boot, and the detection of a dead peer.
const migrationTimeout = 3 * time.Minute

// pair is two hosts that trust each other, and a guest that writes a journal.
type pair struct {
	*region
	a, b    *host
	address string
}

// newPair starts two hosts. Each has the default ports to itself, in its own namespace.
func newPair(t testing.TB, flags ...string) *pair {
	t.Helper()
	return newRegion(t).newPair(flags...)
}

func (r *region) newPair(flags ...string) *pair {
	r.t.Helper()
	p := &pair{region: r, address: public(1)}
	p.pki = r.t.TempDir()
	flags = append(flags, "--pki", p.pki, "--coordination-listen", ":9001", "--stream-listen", ":9002")
	p.a, p.b = p.newHost(flags...), p.newHost(flags...)
	return p
}

// boot creates the VM on the first host and starts its journal.
func (p *pair) boot(spec metalv1.VMSpec) {
	p.t.Helper()
	spec.Metadata = map[string]string{"freehold-log": "on"}
	p.a.create(migratingVM, spec)
	p.a.waitConverged(migratingVM)
	p.journalAfter(0)
}

// from returns a request that moves the VM away from h.
func from(h *host, mode metalv1.MigrationMode) metalv1.MigrationSpec {
	return metalv1.MigrationSpec{VirtualMachineID: migratingVM, Source: "https://" + h.address.String() + ":9001", Mode: mode}
}

func migrationPath(id string) string { return "/v1/migrations/" + id }

// untilMigration waits until a migration satisfies cond.
func (h *host) untilMigration(id, what string, cond func(*metalv1.Migration) bool) (last *metalv1.Migration) {
	h.t.Helper()
	wait.Within(h.t, migrationTimeout, "migration "+id+" "+what, func() (string, bool) {
		var err error
		last, err = h.atlas().GetMigration(context.Background(), id)
		return fmt.Sprint(toJSON(last), err), err == nil && cond(last)
	})
	return last
}

// waitMigration waits until a migration is no longer running, and checks its status.
func (h *host) waitMigration(id string, want metalv1.MigrationStatus) *metalv1.Migration {
	h.t.Helper()
	m := h.untilMigration(id, "comes to rest", func(m *metalv1.Migration) bool { return m.Status != metalv1.MigrationRunning })
	if m.Status != want {
		h.t.Fatalf("migration is %s, want %s: %s", m.Status, want, toJSON(m))
	}
	return m
}

// migrate starts a migration to h and waits for its outcome.
func (h *host) migrate(id string, spec metalv1.MigrationSpec, want metalv1.MigrationStatus) *metalv1.Migration {
	h.t.Helper()
	h.call(http.StatusAccepted, http.MethodPut, migrationPath(id), spec)
	return h.waitMigration(id, want)
}

func (h *host) finish(id string) {
	h.t.Helper()
	h.call(http.StatusAccepted, http.MethodPost, migrationPath(id)+"/finish", nil)
	h.waitMigration(id, metalv1.MigrationCompleted)
}

func (h *host) abort(id string) {
	h.t.Helper()
	h.call(http.StatusAccepted, http.MethodPost, migrationPath(id)+"/abort", nil)
	h.waitMigration(id, metalv1.MigrationAborted)
}

// journalAfter waits until the guest has synced more than n lines, and returns them. Each holds its
// number, a boot ID and a time.
func (p *pair) journalAfter(n int) (lines []string) {
	p.t.Helper()
	wait.Within(p.t, migrationTimeout, "the journal grows", func() (error, bool) {
		text, err := p.guestPage(p.address, "/log/lines")
		// The last line may not be synced yet.
		if lines = strings.Split(text, "\n"); err == nil && len(lines)-1 <= n {
			err = errors.New(proctest.Tail(text, 200))
		}
		return err, err == nil
	})
	lines = lines[:len(lines)-1]
	for i, line := range lines {
		if !strings.HasPrefix(line, strconv.Itoa(i+1)+" ") {
			p.t.Fatalf("line %d of the journal is %q", i+1, line)
		}
	}
	return lines
}

// checkJournal requires the guest to continue a journal, and returns the longer one.
func (p *pair) checkJournal(before []string) []string {
	p.t.Helper()
	after := p.journalAfter(len(before))
	for i, line := range before {
		if after[i] != line {
			p.t.Fatalf("a synced write was lost: line %q is now %q", line, after[i])
		}
	}
	return after
}

// checkOwner requires the VM to be unlocked on owner, and to have left no trace on the other host.
func (p *pair) checkOwner(owner *host) *metalv1.VM {
	p.t.Helper()
	other := p.a
	if owner == p.a {
		other = p.b
	}
	other.waitDeleted(migratingVM)
	other.noLeaks()
	owner.until(migratingVM, "unlocked", func(v *metalv1.VM) bool { return v.Migration == nil })
	return owner.waitConverged(migratingVM)
}

// endMigration forces the end of a migration that a failed test has left behind.
func (h *host) endMigration(vmID string) {
	ctx := context.Background()
	wait.Until(h.t, vmID+" is unlocked", func() (string, bool) {
		v, err := h.atlas().GetVM(ctx, vmID)
		if err != nil || v.Migration == nil {
			return "", true
		}
		if _, err := h.atlas().AbortMigration(ctx, v.Migration.ID, true); err != nil {
			_, _ = h.atlas().FinishMigration(ctx, v.Migration.ID, true)
		}
		return toJSON(v), false
	})
}
