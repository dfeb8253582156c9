package agent

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

func want(t *testing.T, w *simulator, stream string, state hubv1.State, generation int64, version, code string) {
	t.Helper()
	got := w.state(stream)
	gotCode := ""
	if got.Error != nil {
		gotCode = got.Error.Code
	}
	if got.State != state || got.Generation != generation || got.ConfigVersion != version || gotCode != code {
		t.Fatalf("%s is %s, generation %d, %s, error %q; want %s, %d, %s, %q", stream,
			got.State, got.Generation, got.ConfigVersion, gotCode, state, generation, version, code)
	}
}

func wantAttempt(t *testing.T, w *simulator, stream string, state hubv1.AttemptState, code string) {
	t.Helper()
	a := w.attempt(stream)
	got := ""
	if a.Failure != nil {
		got = a.Failure.Code
	}
	if a.State != state || got != code {
		t.Fatalf("the attempt of %s is %s %q, want %s %q", stream, a.State, got, state, code)
	}
}

func mustAccept(t *testing.T, w *simulator, commands ...agentv1.Command) {
	t.Helper()
	if err := w.accept(commands...); err != nil {
		t.Fatal(err)
	}
}

func TestStreamLifecycle(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	mustAccept(t, w, command("orders", 1, hubv1.StateRunning, "cfg-1", ""))
	w.settle()
	want(t, w, "orders", hubv1.StateRunning, 1, "cfg-1", "")
	wantAttempt(t, w, "orders", hubv1.AttemptSucceeded, "")
	mustAccept(t, w, command("orders", 2, hubv1.StateStopped, "cfg-1", ""))
	w.settle()
	want(t, w, "orders", hubv1.StateStopped, 2, "cfg-1", "")
	mustAccept(t, w, command("orders", 3, hubv1.StateAbsent, "cfg-1", ""))
	w.settle()
	want(t, w, "orders", hubv1.StateAbsent, 3, "cfg-1", "")
	w.boot()
	mustAccept(t, w, command("orders", 2, hubv1.StateRunning, "cfg-1", ""))
	w.settle()
	want(t, w, "orders", hubv1.StateAbsent, 3, "cfg-1", "")
	if len(w.runs) > 0 {
		t.Fatalf("deleted stream is running: %+v", w.runs)
	}
	if r := w.report(false, true); !r.Full || len(r.Streams) != 1 || r.Streams[0].State != hubv1.StateAbsent {
		t.Fatalf("the first report of a boot is %+v, want a full one with the tombstone", r)
	}
}

func TestStaleGenerationIsRejected(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	mustAccept(t, w, command("orders", 5, hubv1.StateRunning, "cfg-1", ""))
	w.settle()
	w.report(false, true)
	late := command("orders", 4, hubv1.StateStopped, "cfg-1", "")
	mustAccept(t, w, late)
	other := command("orders", 5, hubv1.StateStopped, "cfg-1", "")
	other.AttemptID = "other"
	mustAccept(t, w, other)
	w.settle()
	want(t, w, "orders", hubv1.StateRunning, 5, "cfg-1", "")
	codes := map[string]string{}
	for _, a := range w.report(false, true).Attempts {
		codes[a.AttemptID] = a.Failure.Code
	}
	if codes[late.AttemptID] != "stale_generation" || codes["other"] != "generation_conflict" {
		t.Fatalf("failure codes = %v", codes)
	}
}

func TestExpiredCommand(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	received := w.now
	w.now = w.now.Add(30 * time.Second)
	if err := w.core.Accept(ctx, []agentv1.Command{command("orders", 1, hubv1.StateRunning, "cfg-1", "")}, received); err != nil {
		t.Fatal(err)
	}
	w.settle()
	if len(w.core.Streams()) > 0 || len(w.runs) > 0 {
		t.Fatalf("streams %+v, runs %+v", w.core.Streams(), w.runs)
	}
}

func TestRedeliveryIsIdempotent(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	cmd := command("orders", 1, hubv1.StateRunning, "cfg-1", "act")
	mustAccept(t, w, cmd)
	w.settle()
	w.report(false, true)
	w.boot()
	w.clean()
	w.settle()
	w.report(false, true)
	runs := w.tokens()
	mustAccept(t, w, cmd)
	w.settle()
	if !slices.Equal(runs, w.tokens()) {
		t.Fatalf("runs changed from %v to %v", runs, w.tokens())
	}
	if r := w.report(false, true); len(r.Attempts) != 1 || r.Attempts[0].State != hubv1.AttemptSucceeded {
		t.Fatalf("attempts: %+v", r.Attempts)
	}
}

func TestConfigChangeDrainsOldRun(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	mustAccept(t, w, command("orders", 1, hubv1.StateRunning, "cfg-1", ""))
	w.settle()
	mustAccept(t, w, command("orders", 2, hubv1.StateRunning, "cfg-2", ""))
	w.settle() // fails the test if two runs overlap
	want(t, w, "orders", hubv1.StateRunning, 2, "cfg-2", "")
	if len(w.runs) != 1 {
		t.Fatalf("runs: %+v", w.runs)
	}
}

func TestRejectedConfigKeepsOldRun(t *testing.T) {
	for _, behavior := range []string{"rejected", "rejected late"} {
		t.Run(behavior, func(t *testing.T) {
			w := newSimulator(t, openTestStore(t))
			mustAccept(t, w, command("orders", 1, hubv1.StateRunning, "cfg-1", ""))
			w.settle()
			runs := w.tokens()
			w.engine["cfg-2"] = behavior
			mustAccept(t, w, command("orders", 2, hubv1.StateRunning, "cfg-2", ""))
			w.settle()
			want(t, w, "orders", hubv1.StateRunning, 2, "cfg-1", "invalid_config")
			wantAttempt(t, w, "orders", hubv1.AttemptFailed, "invalid_config")
			if behavior == "rejected" && !slices.Equal(runs, w.tokens()) {
				t.Fatalf("runs changed from %v to %v", runs, w.tokens())
			}
			w.boot()
			w.clean()
			w.settle()
			want(t, w, "orders", hubv1.StateRunning, 2, "cfg-1", "invalid_config")
			again := command("orders", 2, hubv1.StateRunning, "cfg-2", "")
			again.AttemptID = "again"
			w.engine["cfg-2"] = "ok"
			mustAccept(t, w, again)
			w.settle()
			want(t, w, "orders", hubv1.StateRunning, 2, "cfg-2", "")
			wantAttempt(t, w, "orders", hubv1.AttemptSucceeded, "")
		})
	}
}

func TestMissingSecretKeepsOldRun(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	mustAccept(t, w, command("orders", 1, hubv1.StateRunning, "cfg-1", ""))
	w.settle()
	w.engine["cfg-2"] = "no secret"
	mustAccept(t, w, command("orders", 2, hubv1.StateRunning, "cfg-2", ""))
	w.settle()
	want(t, w, "orders", hubv1.StateRunning, 2, "cfg-1", "secret_missing")
	wantAttempt(t, w, "orders", hubv1.AttemptFailed, "secret_missing")
	w.engine["cfg-2"] = "ok"
	_, wake := w.core.Effects(ctx)
	if w.now = wake; wake.IsZero() {
		t.Fatal("no retry is scheduled")
	}
	w.settle()
	want(t, w, "orders", hubv1.StateRunning, 2, "cfg-2", "")
}

func TestRestart(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	mustAccept(t, w, command("orders", 1, hubv1.StateRunning, "cfg-1", ""))
	w.settle()
	before := w.tokens()
	mustAccept(t, w, command("orders", 2, hubv1.StateRunning, "cfg-1", "act"))
	w.settle()
	if slices.Equal(before, w.tokens()) {
		t.Fatal("nothing was restarted")
	}
	if got := w.state("orders"); !slices.Equal(got.CompletedActions, []string{"act"}) {
		t.Fatalf("completed: %v", got.CompletedActions)
	}
	wantAttempt(t, w, "orders", hubv1.AttemptSucceeded, "")
}

func TestRestartThatCannotStartKeepsOldRun(t *testing.T) {
	for behavior, code := range map[string]string{"no variable": hubv1.CodeVariableMissing, "no secret": "secret_missing"} {
		t.Run(behavior, func(t *testing.T) {
			w := newSimulator(t, openTestStore(t))
			mustAccept(t, w, command("orders", 1, hubv1.StateRunning, "cfg-1", ""))
			w.settle()
			before := w.tokens()
			w.engine["cfg-1"] = behavior
			restart := command("orders", 2, hubv1.StateRunning, "cfg-1", "act")
			mustAccept(t, w, restart)
			w.settle()
			want(t, w, "orders", hubv1.StateRunning, 2, "cfg-1", code)
			wantAttempt(t, w, "orders", hubv1.AttemptFailed, code)
			if !slices.Equal(before, w.tokens()) {
				t.Fatalf("runs changed from %v to %v", before, w.tokens())
			}
			w.engine["cfg-1"], restart.AttemptID = "ok", "again"
			mustAccept(t, w, restart)
			w.settle()
			want(t, w, "orders", hubv1.StateRunning, 2, "cfg-1", "")
			if got := w.state("orders"); !slices.Equal(got.CompletedActions, []string{"act"}) {
				t.Fatalf("completed: %v", got.CompletedActions)
			}
		})
	}
}

func TestInterruptedRestartIsNotRepeated(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	mustAccept(t, w, command("orders", 1, hubv1.StateRunning, "cfg-1", ""))
	w.settle()
	mustAccept(t, w, command("orders", 2, hubv1.StateRunning, "cfg-1", "act"))
	w.reconcile()
	w.act(0)      // checks the config
	w.reconcile() // records the restart and stops the old run
	w.boot()
	w.clean()
	w.settle()
	want(t, w, "orders", hubv1.StateRunning, 2, "cfg-1", "")
	wantAttempt(t, w, "orders", hubv1.AttemptFailed, "action_interrupted")
	if got := w.state("orders"); len(got.CompletedActions) > 0 || !slices.Equal(got.InterruptedActions, []string{"act"}) {
		t.Fatalf("completed %v, interrupted %v", got.CompletedActions, got.InterruptedActions)
	}
	runs := w.tokens()
	again := command("orders", 2, hubv1.StateRunning, "cfg-1", "act")
	again.AttemptID = "again"
	mustAccept(t, w, again)
	w.settle()
	wantAttempt(t, w, "orders", hubv1.AttemptFailed, "action_interrupted")
	if !slices.Equal(runs, w.tokens()) {
		t.Fatal("restart was repeated")
	}
}

func TestRestartBackoff(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	w.engine["cfg-1"] = "fails"
	mustAccept(t, w, command("orders", 1, hubv1.StateRunning, "cfg-1", ""))
	w.settle()
	want(t, w, "orders", hubv1.StateFailed, 1, "cfg-1", "exit_status")
	wantAttempt(t, w, "orders", hubv1.AttemptFailed, "exit_status")
	var delays []time.Duration
	for range 8 {
		_, wake := w.core.Effects(ctx)
		delays = append(delays, wake.Sub(w.now))
		w.now = wake
		w.settle()
		want(t, w, "orders", hubv1.StateFailed, 1, "cfg-1", "exit_status")
	}
	wanted := []int{1, 2, 4, 8, 16, 32, 60, 60}
	for i := range wanted {
		if delays[i] != time.Duration(wanted[i])*time.Second {
			t.Fatalf("delays: %v", delays)
		}
	}
	w.engine["cfg-1"] = "ok"
	w.now = w.now.Add(time.Minute)
	w.settle()
	want(t, w, "orders", hubv1.StateRunning, 1, "cfg-1", "")
	w.now = w.now.Add(time.Minute)
	w.engine["cfg-1"] = "fails"
	w.settle()
	if _, wake := w.core.Effects(ctx); wake.Sub(w.now) != time.Second {
		t.Fatalf("delay after a stable run = %v, want 1s", wake.Sub(w.now))
	}
}

func TestPermanentFailureWaitsForCommand(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	mustAccept(t, w, command("orders", 1, hubv1.StateRunning, "cfg-1", ""))
	w.settle()
	w.engine["cfg-1"] = "rejected late"
	w.settle()
	w.now = w.now.Add(time.Hour)
	w.settle()
	want(t, w, "orders", hubv1.StateFailed, 1, "cfg-1", "invalid_config")
	if w.core.starts() != 1 {
		t.Fatalf("starts = %d, want 1", w.core.starts())
	}
	again := command("orders", 1, hubv1.StateRunning, "cfg-1", "")
	again.AttemptID, w.engine["cfg-1"] = "again", "ok"
	mustAccept(t, w, again)
	w.settle()
	want(t, w, "orders", hubv1.StateRunning, 1, "cfg-1", "")
}

func TestReadinessTimeout(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	w.engine["cfg-1"] = "slow"
	mustAccept(t, w, command("orders", 1, hubv1.StateRunning, "cfg-1", ""))
	w.settle()
	want(t, w, "orders", hubv1.StateStarting, 1, "cfg-1", "")
	w.now = w.now.Add(30 * time.Second)
	w.settle()
	want(t, w, "orders", hubv1.StateStarting, 1, "cfg-1", "not_ready")
	wantAttempt(t, w, "orders", hubv1.AttemptFailed, "not_ready")
	w.engine["cfg-1"] = "ok"
	w.settle()
	want(t, w, "orders", hubv1.StateRunning, 1, "cfg-1", "")
	if w.core.starts() != 1 {
		t.Fatalf("starts = %d, want 1", w.core.starts())
	}
}

func (c *Core) starts() (n int64) {
	for _, s := range c.streams {
		n += s.starts
	}
	return n
}

func TestOfflineBootUsesCachedConfig(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	mustAccept(t, w, command("orders", 1, hubv1.StateRunning, "cfg-1", ""))
	w.settle()
	w.offline = true
	mustAccept(t, w, command("orders", 2, hubv1.StateRunning, "cfg-2", "")) // cfg-2 cannot be downloaded
	w.boot()
	w.clean()
	w.settle()
	want(t, w, "orders", hubv1.StateRunning, 2, "cfg-1", "config_unavailable")
	w.offline = false
	w.now = w.now.Add(time.Minute)
	w.settle()
	want(t, w, "orders", hubv1.StateRunning, 2, "cfg-2", "")
}

func TestFullDiskRejectsCommands(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	mustAccept(t, w, command("orders", 1, hubv1.StateRunning, "cfg-1", ""))
	w.settle()
	w.report(false, true)
	w.store.Full = true
	if err := w.accept(command("orders", 2, hubv1.StateStopped, "cfg-1", ""), command("new", 1, hubv1.StateRunning, "cfg-1", "")); !errors.Is(err, store.ErrFull) {
		t.Fatalf("accepted with a full disk: %v", err)
	}
	w.settle()
	want(t, w, "orders", hubv1.StateRunning, 1, "cfg-1", "")
	r := w.report(false, true)
	if len(r.Attempts) != 2 || r.Attempts[0].Failure.Class != hubv1.ClassCapacity || r.Attempts[1].Failure.Code != "disk_full" {
		t.Fatalf("attempts: %+v", r.Attempts)
	}
	w.store.Full = false
	again := command("orders", 2, hubv1.StateStopped, "cfg-1", "")
	again.AttemptID = "again"
	mustAccept(t, w, again)
	w.settle()
	want(t, w, "orders", hubv1.StateStopped, 2, "cfg-1", "")
	if n := len(w.core.Streams()); n != 1 {
		t.Fatalf("%d streams", n)
	}
}

func TestFullDiskBlocksStarts(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	w.engine["cfg-1"] = "fails"
	mustAccept(t, w, command("orders", 1, hubv1.StateRunning, "cfg-1", ""))
	w.settle()
	w.store.Full = true
	w.engine["cfg-1"] = "ok"
	w.now = w.now.Add(time.Minute)
	w.settle()
	if len(w.runs) > 0 {
		t.Fatal("a run was started that could not be recorded")
	}
	want(t, w, "orders", hubv1.StateFailed, 1, "cfg-1", "disk_full")
	w.store.Full = false
	w.now = w.now.Add(time.Minute)
	w.settle()
	want(t, w, "orders", hubv1.StateRunning, 1, "cfg-1", "")
}

func TestDigestMismatch(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	cmd := command("orders", 1, hubv1.StateRunning, "cfg-1", "")
	cmd.Digest = hubv1.Digest("something else")
	mustAccept(t, w, cmd)
	w.settle()
	want(t, w, "orders", hubv1.StateFailed, 1, "cfg-1", "digest_mismatch")
	wantAttempt(t, w, "orders", hubv1.AttemptFailed, "digest_mismatch")
}

func TestInvalidCommands(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	for _, bad := range []agentv1.Command{
		command("../etc", 1, hubv1.StateRunning, "cfg-1", ""), command(".x", 1, hubv1.StateStopped, "", ""), command("__x", 1, hubv1.StateStopped, "", ""),
		command(strings.Repeat("a", 129), 1, hubv1.StateStopped, "", ""), command("a", 0, hubv1.StateStopped, "", ""),
		command("a", 1, hubv1.StateStarting, "cfg-1", ""), command("a", 1, hubv1.StateRunning, "", ""),
	} {
		mustAcceptNothing(t, w, bad)
	}
}

func mustAcceptNothing(t *testing.T, w *simulator, cmd agentv1.Command) {
	t.Helper()
	if err := w.core.Accept(ctx, []agentv1.Command{cmd}, w.now); err != nil {
		t.Fatal(err)
	}
	if n := len(w.core.Streams()); n > 0 {
		t.Fatalf("%+v was accepted", cmd)
	}
	r := w.report(false, true)
	if len(r.Attempts) != 1 || r.Attempts[0].Failure.Code != "invalid_command" {
		t.Fatalf("%+v: attempts %+v", cmd, r.Attempts)
	}
}

func TestReportsRepeatUntilAcknowledged(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	if !w.core.Dirty() {
		t.Fatal("Dirty = false after boot")
	}
	w.report(false, true)
	mustAccept(t, w, command("a", 1, hubv1.StateRunning, "cfg-1", ""), command("b", 1, hubv1.StateStopped, "", ""))
	w.settle()
	lost := w.report(false, false)
	if lost.Full || len(lost.Streams) != 2 || len(lost.Attempts) != 2 {
		t.Fatalf("report: %+v", lost)
	}
	if again := w.report(false, true); again.ReportSeq != lost.ReportSeq+1 || len(again.Streams) != 2 || len(again.Attempts) != 2 {
		t.Fatalf("report after a lost response = %+v", again)
	}
	if w.core.Dirty() {
		t.Fatal("Dirty = true after an acknowledged report")
	}
	if beat := w.report(true, true); len(beat.Streams) != 1 || beat.Streams[0].Metrics == nil || len(beat.Attempts) > 0 {
		t.Fatalf("heartbeat: %+v", beat)
	}
	w.core.RequireFull()
	if full := w.report(false, true); !full.Full || len(full.Streams) != 2 {
		t.Fatalf("full report: %+v", full)
	}
}

func TestHeartbeatIncludesOpenAttempts(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	w.engine["cfg-1"] = "slow"
	mustAccept(t, w, command("a", 1, hubv1.StateRunning, "cfg-1", ""))
	w.settle()
	w.report(false, true)
	for range 2 {
		if r := w.report(true, true); len(r.Attempts) != 1 || r.Attempts[0].State != hubv1.AttemptAcknowledged {
			t.Fatalf("heartbeat: %+v", r.Attempts)
		}
	}
}

func TestStaleReport(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	w.report(false, true)
	seq := w.core.Boot().Seq
	if w.core.Stale(seq, 41) {
		t.Fatal("Stale = true for the current boot")
	}
	if r := w.report(false, true); r.ReportSeq != 42 || !r.Full {
		t.Fatalf("report: %+v", r)
	}
	if !w.core.Stale(seq+1, 1) {
		t.Fatal("Stale = false for a newer boot")
	}
}

func TestNodeConfigIsAppliedFirst(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	mustAccept(t, w, command("Orders", 1, hubv1.StateRunning, "cfg-1", ""), command(hubv1.NodeConfig, 1, hubv1.StateRunning, "cfg-2", ""))
	w.settle()
	w.boot()
	w.clean()
	w.reconcile()
	if len(w.pending) != 1 || w.pending[0].Stream != hubv1.NodeConfig {
		t.Fatalf("first: %+v", w.pending)
	}
	w.settle()
	want(t, w, "Orders", hubv1.StateRunning, 1, "cfg-1", "")
}

func TestConfigCacheEviction(t *testing.T) {
	w := newSimulator(t, openTestStore(t))
	for i := range int64(maxUnusedContents + 20) {
		w.now = w.now.Add(time.Second)
		mustAccept(t, w, command("a", i+1, hubv1.StateRunning, "cfg-"+string(rune('a'+i%26))+string(rune('a'+i/26)), ""))
		w.settle()
	}
	var kept int
	if err := w.store.View(ctx, func(r store.Reader) error {
		blobs, err := r.Blobs(contentPrefix)
		kept = len(blobs)
		return err
	}); err != nil {
		t.Fatal(err)
	}
	const maxInUse = 4 // includes the fallback for a crash loop
	if kept > maxUnusedContents+maxInUse || kept != len(w.core.contents) {
		t.Fatalf("%d configs stored, %d indexed", kept, len(w.core.contents))
	}
}
