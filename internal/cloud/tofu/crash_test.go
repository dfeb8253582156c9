package tofu

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// processes returns the PIDs that hold the directory lock.
func (w *fixture) processes() (supervisors, tofus []int) {
	pids, err := w.dir.holders()
	if err != nil {
		w.Fatal(err)
	}
	for _, pid := range pids {
		exe := executable(pid)
		if exe == "" {
			continue
		}
		// Between fork and exec, a child still has its parent's executable.
		switch forked := slices.Contains(pids, parent(pid)); {
		case exe != w.tofu.Path:
			if !forked {
				supervisors = append(supervisors, pid)
			}
		case !forked || executable(parent(pid)) != w.tofu.Path:
			tofus = append(tofus, pid)
		}
	}
	if len(tofus) > 1 || len(supervisors) > 1 {
		w.Errorf("%d supervisors and %d tofu processes share one directory", len(supervisors), len(tofus))
	}
	return supervisors, tofus
}

// executable returns the path of a process's binary, or "" if it has exited.
func executable(pid int) string {
	exe, _ := os.Readlink(filepath.Join("/proc", strconv.Itoa(pid), "exe"))
	return strings.TrimSuffix(exe, " (deleted)")
}

func parent(pid int) int {
	raw, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	_, after, _ := strings.Cut(string(raw), ") ")
	fields := strings.Fields(after)
	if len(fields) < 2 {
		return 0
	}
	ppid, _ := strconv.Atoi(fields[1])
	return ppid
}

// kill sends SIGKILL to the selected processes.
func (w *fixture) kill(supervisor, tofu bool) {
	supervisors, tofus := w.processes()
	if supervisor {
		for _, pid := range supervisors {
			_ = syscall.Kill(pid, syscall.SIGKILL)
		}
	}
	if tofu {
		for _, pid := range tofus {
			_ = syscall.Kill(pid, syscall.SIGKILL)
		}
	}
}

// crash starts a run, kills it and checks the invariants.
func (w *fixture) crash(things map[string]tofutest.Thing, offline bool, when func(Request), supervisor, tofu bool) {
	w.Helper()
	before := w.storedSerial()
	known := map[string]bool{}
	if before > 0 {
		known = w.inState()
	}
	req := w.request(Stage{Config: w.things(things)})
	w.setOffline(offline)
	w.start(req)
	when(req)
	w.kill(supervisor, tofu)
	if busy, err := w.dir.Busy(); err == nil && busy {
		if err := w.dir.Start(w.Context(), w.self(), w.request()); err != nil && !errors.Is(err, ErrBusy) {
			w.Error(err)
		}
	}
	w.wait(req)
	if s, t := w.processes(); len(s)+len(t) > 0 {
		w.Errorf("the lock is free, but %v %v are still running", s, t)
	}
	w.setOffline(false)
	w.collect()
	if w.storedSerial() < before {
		w.Errorf("the state went back from serial %d to %d", before, w.storedSerial())
	}
	if w.storedSerial() == 0 {
		return
	}
	now := w.inState()
	for key := range known {
		if !now[key] {
			w.Errorf("%s was in the state and is lost", key)
		}
	}
	// If tofu itself was not killed, its state must contain every resource it reported as created.
	// Other resources may exist, created by a killed tofu or provider; the next run recreates them.
	if !tofu {
		for key := range w.created(req.Run) {
			if !now[key] {
				w.Errorf("tofu created %s, but it is missing from the state", key)
			}
		}
	}
}

// created returns the slot keys that tofu reported as created in a run.
func (w *fixture) created(run string) map[string]bool {
	w.Helper()
	raw, err := os.ReadFile(w.dir.Log(run))
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		w.Fatal(err)
	}
	keys := map[string]bool{}
	for text := range strings.Lines(string(raw)) {
		var l struct {
			Type string `json:"type"`
			Hook struct {
				Resource struct {
					Key string `json:"resource_key"`
				} `json:"resource"`
			} `json:"hook"`
		}
		if json.Unmarshal([]byte(text), &l) == nil && l.Type == "apply_complete" {
			keys[l.Hook.Resource.Key] = true
		}
	}
	return keys
}

// finish runs to completion and checks that every resource exists and is in the state.
func (w *fixture) finish(things map[string]tofutest.Thing) {
	w.Helper()
	o := w.do(w.request(Stage{Config: w.things(things)}))
	if o.Result != Succeeded {
		w.Fatalf("after the crashes: %+v, %v", o, o.Error)
	}
	now := w.inState()
	for key := range things {
		if !w.exists(key) || !now[key] {
			w.Errorf("%s: exists %v, in the state %v", key, w.exists(key), now[key])
		}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.badPost) > 0 {
		w.Errorf("the server rejected states: %v", w.badPost)
	}
}

func TestKillInEveryPhase(t *testing.T) {
	testKilledInPhases(t, newFakeFixture, PhasePlanning, PhaseApplying)
}

func testKilledInPhases(t *testing.T, open func(testing.TB) *fixture, phases ...Phase) {
	for _, c := range []struct {
		name             string
		supervisor, tofu bool
	}{
		{"supervisor", true, false}, {"tofu", false, true}, {"both", true, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			w := open(t)
			things := map[string]tofutest.Thing{}
			for i, phase := range phases {
				things[fmt.Sprintf("a-%d", i)] = tofutest.Thing{Delay: 30 * i}
				things[fmt.Sprintf("b-%d", i)] = tofutest.Thing{Delay: 300}
				w.crash(things, i%2 == 1, func(req Request) { w.waitForPhase(req, phase) }, c.supervisor, c.tofu)
			}
			w.finish(things)
		})
	}
}

// waitForPhase waits until a run reaches phase or exits.
func (w *fixture) waitForPhase(req Request, phase Phase) {
	w.Helper()
	if phase == "" {
		return // immediately after the start
	}
	order := []Phase{PhasePreparing, PhasePlanning, PhaseChecking, PhaseApplying, PhaseSaving, PhaseDone}
	at := func(p Phase) int {
		for i, o := range order {
			if o == p {
				return i
			}
		}
		return -1
	}
	wait.Until(w, "phase "+string(phase), func() (Progress, bool) {
		busy, err := w.dir.Busy()
		p, _ := w.dir.Progress(req.Run)
		return p, err == nil && !busy || at(p.Phase) >= at(phase)
	})
}

func TestStatesSpooledWhileServerOffline(t *testing.T) {
	w := newFakeFixture(t)
	w.setOffline(true)
	o := w.do(w.request(Stage{Config: w.things(map[string]tofutest.Thing{"a-0": {}})}, Stage{Config: w.things(map[string]tofutest.Thing{"a-0": {}, "a-1": {}})}))
	if o.Result != Succeeded {
		t.Fatalf("outcome %+v, %v", o, o.Error)
	}
	if w.storedSerial() != 0 {
		t.Fatal("a state was stored while the server was offline")
	}
	w.setOffline(false)
	if n := w.collect(); n != 2 {
		t.Errorf("got %d leftover states, want 2", n)
	}
	if got := w.inState(); !got["a-0"] || !got["a-1"] {
		t.Errorf("in state: %v", got)
	}
	if o := w.do(w.request(Stage{Config: w.things(map[string]tofutest.Thing{"a-0": {}, "a-1": {}})})); o.Progress.Plan != (cloudv1.PlanSummary{}) {
		t.Errorf("a resource was created twice: %+v", o.Progress)
	}
}
