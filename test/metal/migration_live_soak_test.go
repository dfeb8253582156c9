//go:build integration && soak

//soak:part vm-scenarios

package metal

import (
	"fmt"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
)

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
