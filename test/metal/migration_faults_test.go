//go:build integration && soak

package metal

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// chaos moves one guest back and forth between two hosts while faults are injected.
type chaos struct {
	*pair
	source, destination *host
	// id names the current migration.
	id    string
	moves int
}

func newChaos(t testing.TB) *chaos {
	t.Helper()
	p := newPair(t)
	p.boot(p.a.spec(p.address))
	return &chaos{pair: p, source: p.a, destination: p.b}
}

// fault breaks something, and returns a function that repairs it.
type fault struct {
	name   string
	inject func(c *chaos) (repair func())
}

var (
	killSource = fault{"kill-source", func(c *chaos) func() {
		c.source.kill()
		return func() { c.awaitFault(); c.source.start() }
	}}
	killDestination = fault{"kill-destination", func(c *chaos) func() {
		c.destination.kill()
		return c.destination.start
	}}
	// The guest stays reachable, so that the journal is sampled during the partition.
	cutLink = fault{"cut-link", func(c *chaos) func() {
		restore := c.source.filter("input", "tcp dport { 9001, 9002 } drop", "output", "tcp sport { 9001, 9002 } drop")
		return func() { c.awaitFault(); restore() }
	}}
)

// filter installs nftables rules, each preceded by its hook, and returns a function that removes them.
func (h *host) filter(hooksAndRules ...string) (remove func()) {
	h.t.Helper()
	nft := func(script string) {
		h.t.Helper()
		var out []byte
		if err := h.in(func() (err error) { out, err = exec.Command("nft", script).CombinedOutput(); return err }); err != nil {
			h.t.Fatalf("nft %s: %v: %s", script, err, out)
		}
	}
	script := "add table inet chaos"
	for r := range slices.Chunk(hooksAndRules, 2) {
		script += fmt.Sprintf("; add chain inet chaos %[1]s { type filter hook %[1]s priority -300; }; add rule inet chaos %[1]s %[2]s", r[0], r[1])
	}
	nft(script)
	remove = sync.OnceFunc(func() { nft("delete table inet chaos") })
	h.t.Cleanup(remove)
	return remove
}

// awaitFault waits until the destination has noticed a fault, or has no further need of the source.
func (c *chaos) awaitFault() *metalv1.Migration {
	c.t.Helper()
	return c.destination.untilMigration(c.id, "reports the fault", func(m *metalv1.Migration) bool {
		return m.Error != nil || m.Status != metalv1.MigrationRunning
	})
}

// freezeAt makes metald stop once it has logged the texts in this order. It returns a function that
// waits for that.
func (h *host) freezeAt(texts ...string) (await func()) {
	frozen := make(chan struct{})
	h.logs.mu.Lock()
	defer h.logs.mu.Unlock()
	offset, left := h.logs.buf.Len(), texts
	h.logs.observe = func(all []byte) {
		for ; len(left) > 0; left = left[1:] {
			i := bytes.Index(all[offset:], []byte(left[0]))
			if i < 0 {
				return
			}
			offset += i + 1
		}
		h.send(syscall.SIGSTOP)
		h.logs.observe = nil
		close(frozen)
	}
	h.t.Cleanup(func() { h.send(syscall.SIGCONT) })
	return func() { h.t.Helper(); wait.Receive(h.t, fmt.Sprint("metald logs ", texts), frozen) }
}

// reach calls request, and returns once the migration has recorded a step, with the metald that
// recorded it stopped. The source's states "sending" and "sent" divide the step "live".
func (c *chaos) reach(step string, request func()) (frozen *host) {
	c.t.Helper()
	recorded := func(step string) string {
		return fmt.Sprintf(`"msg":"migration step recorded","migration":%q,"vm":%q,"step":%q`, c.id, migratingVM, step)
	}
	frozen, texts := c.destination, []string{recorded(step)}
	switch step {
	case "lock", "destroy", "halt": // recorded by the request itself
		request()
		frozen.send(syscall.SIGSTOP)
		return frozen
	case "final-copy":
		texts = []string{recorded("stop"), recorded("copy")}
	case "sending", "sent":
		frozen, texts = c.source, []string{fmt.Sprintf(`"migration":%q,"vm":%q,"state":%q`, c.id, migratingVM, step)}
	}
	await := frozen.freezeAt(texts...)
	request()
	await()
	return frozen
}

// awaitMemoryCopy waits until a live migration to h has mirrored the disks and copies the memory.
func (h *host) awaitMemoryCopy(id string) {
	h.t.Helper()
	const firstLiveTransfer, maxMirroredMiB = 2, 64
	h.untilMigration(id, "copies memory", func(m *metalv1.Migration) bool {
		return slices.ContainsFunc(m.Transfers, func(t metalv1.Transfer) bool {
			return t.Sequence >= firstLiveTransfer && t.TotalMiB > maxMirroredMiB
		})
	})
}

// put returns a function that starts the current migration.
func (c *chaos) put(spec metalv1.MigrationSpec) func() {
	return func() { c.destination.call(http.StatusAccepted, http.MethodPut, migrationPath(c.id), spec) }
}

// post returns a function that sends an action of the current migration to h.
func (c *chaos) post(h *host, action string) func() {
	return func() { h.call(http.StatusAccepted, http.MethodPost, migrationPath(c.id)+"/"+action, nil) }
}

// interrupt migrates the guest and injects a fault at a step. It reaches the steps of a rollback by
// aborting a migration that is ready.
func (c *chaos) interrupt(mode metalv1.MigrationMode, step string, f fault) {
	c.t.Helper()
	abort := slices.Contains([]string{"halt", "restore", "remove", "unlock"}, step)
	mayFail := mode == metalv1.MigrationLive && slices.Contains([]string{"install", "launch", "live", "sending", "sent"}, step)
	c.move(guarantees{keepsRunning: mode == metalv1.MigrationLive && !abort, discardsWrites: abort}, func() *host {
		request, want := c.put(from(c.source, mode)), metalv1.MigrationReady
		if abort || step == "destroy" {
			request()
			c.destination.waitMigration(c.id, metalv1.MigrationReady)
			if request, want = c.post(c.destination, "finish"), metalv1.MigrationCompleted; abort {
				request, want = c.post(c.destination, "abort"), metalv1.MigrationAborted
			}
		}
		frozen := c.reach(step, request)
		repair := f.inject(c)
		injectedAt := time.Now()
		frozen.send(syscall.SIGCONT)
		repair()
		m := c.destination.untilMigration(c.id, "comes to rest", func(m *metalv1.Migration) bool { return m.Status != metalv1.MigrationRunning })
		c.t.Logf("%s, %s at %s: %s %s", mode, f.name, step, m.Status, toJSON(m.Error))
		// metald is stopped only after it has logged the step, and may have copied a small disk by then.
		copied := len(m.Transfers) > 0 && m.Transfers[0].Completed && m.Transfers[0].FinishedAt.Before(injectedAt)
		if mode == metalv1.MigrationLive && copied && (step == "snapshot" || step == "copy") {
			mayFail = true
		}
		if m.Status != want && (!mayFail || m.Status != metalv1.MigrationFailed) {
			c.t.Fatalf("migration is %s, want %s: %s", m.Status, want, toJSON(m))
		}
		if m.Status == metalv1.MigrationFailed || abort {
			return c.source
		}
		c.destination.finish(c.id)
		return c.destination
	})
}

// guarantees says what a migration may do to the guest.
type guarantees struct {
	// keepsRunning forbids a reboot, and the loss of a TCP connection.
	keepsRunning bool
	// discardsWrites allows the loss of what the guest wrote after the migration began.
	discardsWrites bool
}

// move calls migrate, which returns the host that should now have the VM. It checks that at most one
// copy ran, that no synced write was lost, and that the other host has nothing left.
func (c *chaos) move(g guarantees, migrate func() (owner *host)) {
	c.t.Helper()
	c.moves++
	c.id = fmt.Sprint("m-", c.moves)
	boot, before := c.bootID(c.address), c.journalAfter(0)
	c.slowJournal()
	ctx, cancel := context.WithCancel(c.t.Context())
	var watchers sync.WaitGroup
	var sampled []string
	defer watchers.Wait()
	defer cancel()
	watchers.Go(func() {
		if err := c.watchCopies(ctx); err != nil {
			c.t.Error(err)
		}
	})
	watchers.Go(func() { sampled = c.sampleJournal(ctx) })
	stopEcho := func() time.Duration { return 0 }
	if g.keepsRunning {
		stopEcho = c.startEcho()
	}

	if migrate() != c.source {
		c.source, c.destination = c.destination, c.source
	}
	c.checkOwner(c.source)
	after := c.checkJournal(before)
	c.slowJournal()
	stopEcho()
	cancel()
	watchers.Wait()
	after = c.checkJournal(after)
	for _, line := range sampled {
		if !g.discardsWrites && !slices.Contains(after, line) {
			c.t.Fatalf("the synced line %q was lost", line)
		}
	}
	if again := c.bootID(c.address); g.keepsRunning && again != boot {
		console, _ := os.ReadFile(filepath.Join(c.source.base, "vms", migratingVM, "serial.log"))
		c.t.Errorf("the guest rebooted: boot ID %s, then %s; console:\n%s", boot, again, proctest.Tail(string(console), 40000))
	}
}

// slowJournal keeps an emulated guest from using a whole CPU. It lasts until the next boot.
func (c *chaos) slowJournal() {
	c.t.Helper()
	for _, method := range []string{http.MethodDelete, http.MethodPost} {
		c.guestAPI(c.address).Do(method, "/log?interval=100ms", nil)
	}
}

// sampleJournal keeps reading the latest synced line of the journal until ctx is done.
func (c *chaos) sampleJournal(ctx context.Context) (synced []string) {
	guest := c.guestAPI(c.address)
	guest.HTTP.Timeout = time.Second
	for tick := time.Tick(300 * time.Millisecond); ctx.Err() == nil; <-tick {
		response, err := guest.TryOpen(ctx, http.MethodGet, "/log/lines", nil, "Range", "bytes=-300")
		if err != nil {
			continue
		}
		text, _ := io.ReadAll(response.Body)
		_ = response.Body.Close()
		// The first line is partial, and the last complete one may not be synced yet.
		if lines := strings.Split(string(text), "\n"); len(lines) > 3 {
			synced = append(synced, lines[len(lines)-3])
		}
	}
	return synced
}

var errTwoCopies = errors.New("the guest is running on both hosts")

// watchCopies returns errTwoCopies if vCPUs run on both hosts. A handover makes both advance in one
// interval, and saving or loading their state can do so in the adjacent ones.
func (c *chaos) watchCopies(ctx context.Context) error {
	var last [2]string
	overlaps, seen := 0, false
	// It takes two samples to see a vCPU run, and an early abort can end before the second.
	samples := 0
	for tick := time.Tick(200 * time.Millisecond); ctx.Err() == nil || samples < 2; <-tick {
		samples++
		running := 0
		for i, h := range []*host{c.a, c.b} {
			now := h.vcpuTime()
			if now != "" && last[i] != "" && now != last[i] {
				running++
			}
			last[i] = now
		}
		seen = seen || running > 0
		if overlaps++; running < 2 {
			overlaps = 0
		}
		if overlaps > 3 {
			return errTwoCopies
		}
	}
	if !seen {
		return errors.New("no running vCPU was observed")
	}
	return nil
}

// vcpuTime returns a text that changes whenever a vCPU thread on the host uses the CPU.
func (h *host) vcpuTime() (times string) {
	for _, pids := range h.processes() {
		threads, _ := filepath.Glob("/proc/" + pids[0] + "/task/*")
		for _, path := range threads {
			if name, _ := os.ReadFile(path + "/comm"); bytes.HasPrefix(name, []byte("CPU ")) {
				stat, _ := os.ReadFile(path + "/schedstat") // in nanoseconds, unlike stat
				times += string(stat)
			}
		}
		break // all layers of the disk belong to one process
	}
	return times
}
