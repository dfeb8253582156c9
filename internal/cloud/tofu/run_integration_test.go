//go:build integration

package tofu

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// newRealFixture uses the real OpenTofu.
func newRealFixture(t testing.TB) *fixture {
	t.Helper()
	b, err := Find(t.Context(), os.Getenv("FREEHOLD_TOFU"))
	if err != nil {
		t.Fatal(err)
	}
	return newFixture(t, b)
}

func TestRunAppliesConfig(t *testing.T) {
	w := newRealFixture(t)
	o := w.do(w.request(
		Stage{Name: "first", Config: w.things(map[string]tofutest.Thing{"a-0": {Text: "1"}})},
		Stage{Name: "all", Config: w.things(map[string]tofutest.Thing{"a-0": {Text: "1"}, "a-1": {}})},
	))
	if o.Result != Succeeded || o.Error != nil || o.Progress.Plan != (cloudv1.PlanSummary{Add: 2}) || o.Progress.Phase != PhaseDone {
		t.Fatalf("outcome %+v, error %v", o, o.Error)
	}
	if len(o.Progress.Resources) != 2 || o.Progress.Resources[0].State != "done" || o.Progress.Resources[0].Action != "create" {
		t.Errorf("resources %+v", o.Progress.Resources)
	}
	if got := w.inState(); !got["a-0"] || !got["a-1"] {
		t.Errorf("in state: %v", got)
	}
	if left, _ := w.dir.Leftovers(); len(left) != 0 {
		t.Errorf("%d states were not uploaded", len(left))
	}
	if stderr, err := os.ReadFile(filepath.Join(w.dir.run(o.Run), "stderr")); err != nil || len(stderr) > 0 {
		t.Errorf("the supervisor logged %.500q, %v", stderr, err)
	}
	posts := w.posts
	o = w.do(w.request(Stage{Name: "all", Config: w.things(map[string]tofutest.Thing{"a-0": {Text: "1"}, "a-1": {}})}))
	if o.Result != Succeeded || o.Progress.Plan != (cloudv1.PlanSummary{}) || w.posts != posts {
		t.Errorf("no-op run: %+v, %d extra uploads", o, w.posts-posts)
	}
}

func TestGuardBlocksDestructivePlan(t *testing.T) {
	w := newRealFixture(t)
	w.do(w.request(Stage{Config: w.things(map[string]tofutest.Thing{"a-0": {}, "a-1": {}, "a-2": {}})}))

	req := w.request(Stage{Config: w.things(map[string]tofutest.Thing{"a-0": {Kind: "other"}})})
	req.Guard.Slots = []string{"a-2"}
	o := w.do(req)
	if o.Result != Blocked || len(o.Blocked) != 2 {
		t.Fatalf("outcome %+v", o)
	}
	for _, want := range []string{`fake_thing.t["a-0"] (replace)`, `fake_thing.t["a-1"] (delete)`} {
		if !slices.Contains(o.Blocked, want) {
			t.Errorf("%s is not named in %v", want, o.Blocked)
		}
	}
	if !w.exists("a-0") || !w.exists("a-1") || !w.exists("a-2") {
		t.Error("a blocked run changed resources")
	}
	req = w.request(req.Stages...)
	req.PlanOnly, req.Guard.Slots = true, []string{"a-2"}
	if p := w.do(req); p.Result != Succeeded || p.Plan != o.Plan || p.Plan == "" || len(p.Changes) != 3 || !p.Changes[0].Blocked || p.Changes[2].Blocked || !w.exists("a-1") {
		t.Errorf("plan-only run: %+v, want plan ID %s", p, o.Plan)
	}

	req = w.request(Stage{Config: w.things(map[string]tofutest.Thing{"a-0": {}, "a-1": {}})})
	req.Guard.Slots = []string{"a-2"}
	if o := w.do(req); o.Result != Succeeded || w.exists("a-2") || !w.exists("a-1") {
		t.Fatalf("outcome %+v", o)
	}
	req = w.request(Stage{Config: w.things(map[string]tofutest.Thing{"a-0": {}}), Destroy: true})
	if o := w.do(req); o.Result != Blocked {
		t.Fatalf("destroy was not blocked: %+v", o)
	}
	req = w.request(Stage{Config: w.things(map[string]tofutest.Thing{"a-0": {}}), Destroy: true})
	req.Guard.All = true
	if o := w.do(req); o.Result != Succeeded || w.exists("a-0") || w.exists("a-1") {
		t.Fatalf("outcome %+v", o)
	}
}

func TestExclude(t *testing.T) {
	w := newRealFixture(t)
	w.do(w.request(Stage{Config: w.things(map[string]tofutest.Thing{"a-0": {Text: "1"}, "a-1": {Text: "1"}, "a-2": {}})}))
	stage := Stage{
		Config:  w.things(map[string]tofutest.Thing{"a-0": {Text: "2"}, "a-1": {Text: "2"}}),
		Exclude: []string{`fake_thing.t["a-1"]`, `fake_thing.t["a-2"]`},
	}
	if o := w.do(w.request(stage)); o.Result != Succeeded || o.Progress.Plan != (cloudv1.PlanSummary{Change: 1}) || !o.Progress.OnlyUpdates() {
		t.Errorf("outcome %+v, %v", o, o.Error)
	}
	if got := w.inState(); !got["a-1"] || !got["a-2"] || !w.exists("a-2") {
		t.Errorf("in state: %v", got)
	}
}

func TestFirstErrorIsRedacted(t *testing.T) {
	w := newRealFixture(t)
	secret := strings.Repeat("c2VjcmV0IHNlY3JldA", 5)
	o := w.do(w.request(Stage{Name: "all", Config: w.things(map[string]tofutest.Thing{
		"a-0": {}, "a-1": {Fail: "no room at " + secret},
	})}))
	if o.Result != Failed || o.Error == nil || o.Error.Summary != "Injected failure" || o.Error.Phase != PhaseApplying {
		t.Fatalf("outcome %+v, error %v", o, o.Error)
	}
	if o.Error.Detail != "no room at [redacted]" || o.Error.Address != `fake_thing.t["a-1"]` {
		t.Errorf("error %+v", o.Error)
	}
	if got := w.inState(); !got["a-0"] || got["a-1"] {
		t.Errorf("in state: %v", got)
	}
}

func TestWrongPassphrase(t *testing.T) {
	w := newRealFixture(t)
	config := w.things(map[string]tofutest.Thing{"a-0": {}})
	w.do(w.request(Stage{Config: config}))
	before := w.storedSerial()
	req := w.request(Stage{Config: config})
	req.Passphrase = "another passphrase of the same length"
	o := w.do(req)
	if o.Result != Failed || o.Error == nil || !o.Error.WrongPassphrase || !strings.Contains(o.Error.String(), "root.key") {
		t.Fatalf("outcome %+v, error %v", o, o.Error)
	}
	if w.storedSerial() != before {
		t.Error("the state was replaced")
	}
	if _, err := Pull(t.Context(), w.tofu, w.template, w.server.URL+"/state", "r", "r", "another passphrase of the same length"); !errors.Is(err, ErrPassphrase) {
		t.Errorf("pull: %v", err)
	}
}

func TestDeadlineSavesState(t *testing.T) {
	w := newRealFixture(t)
	// A loaded host may need a longer deadline to reach the hanging resource.
	for timeout := 2 * time.Second; !w.exists("a-1.hangs"); timeout *= 2 {
		req := w.request(Stage{Config: w.things(map[string]tofutest.Thing{"a-0": {}, "a-1": {Hang: true}})})
		req.Deadline, req.Grace = time.Now().Add(timeout), 8*time.Second
		if o := w.do(req); o.Result != TimedOut || o.Error == nil {
			t.Fatalf("outcome %+v, error %v", o, o.Error)
		}
		if timeout > time.Minute {
			t.Fatal("the run never reached the hanging resource")
		}
	}
	if got := w.inState(); !got["a-0"] {
		t.Errorf("in state: %v", got)
	}
}

func TestInterruptedRunSavesItsState(t *testing.T) {
	w := newRealFixture(t)
	req := w.request(Stage{Config: w.things(map[string]tofutest.Thing{"a-0": {}, "a-1": {Delay: 120000}})})
	w.start(req)
	w.untilExists(req, "a-0")
	if err := w.dir.Interrupt(req.Run); err != nil {
		t.Fatal(err)
	}
	w.wait(req)
	if o, err := w.dir.Outcome(req.Run); err != nil || o.Result != Interrupted {
		t.Fatalf("outcome %+v, %v", o, err)
	}
	if got := w.inState(); !got["a-0"] || got["a-1"] {
		t.Errorf("in state: %v", got)
	}
}

func TestFilesArePrivate(t *testing.T) {
	w := newRealFixture(t)
	w.setOffline(true) // Keep the spool files on disk.
	req := w.request(Stage{Config: w.things(map[string]tofutest.Thing{"a-0": {Delay: 120000}, "a-1": {}})})
	w.start(req)
	w.untilExists(req, "a-1")
	w.scan([]string{w.phrase, req.Credential})
	if err := w.dir.Interrupt(req.Run); err != nil {
		t.Fatal(err)
	}
	w.wait(req)
	w.scan([]string{w.phrase, req.Credential})
}

func (w *fixture) scan(secrets []string) {
	w.Helper()
	err := filepath.WalkDir(w.root, func(path string, d fs.DirEntry, err error) error {
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		if err != nil {
			return err
		}
		info, err := d.Info()
		if errors.Is(err, fs.ErrNotExist) {
			return nil // removed concurrently
		}
		if err != nil {
			return err
		}
		if path != w.root && info.Mode().Perm()&0o077 != 0 {
			w.Errorf("%s has mode %v", path, info.Mode())
		}
		if !d.Type().IsRegular() {
			return nil
		}
		raw, err := os.ReadFile(path)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		for _, s := range secrets {
			if strings.Contains(string(raw), s) {
				w.Errorf("%s holds a secret", path)
			}
		}
		return nil
	})
	if err != nil {
		w.Fatal(err)
	}
}

// untilExists waits until the run has created the named thing.
func (w *fixture) untilExists(req Request, name string) {
	w.Helper()
	wait.Until(w, name+" exists", func() (Progress, bool) {
		p, _ := w.dir.Progress(req.Run)
		return p, w.exists(name)
	})
}

func TestKillAtRandom(t *testing.T) {
	testKilledAtRandom(newFakeFixture(t), 4)
}

func testKilledAtRandom(w *fixture, rounds int) {
	things := map[string]tofutest.Thing{}
	for i := range rounds {
		for j := range 3 {
			things[fmt.Sprintf("%c-%d", 'a'+j, i)] = tofutest.Thing{Delay: rand.IntN(200)}
		}
		moment := time.Duration(rand.IntN(2000)) * time.Millisecond
		target := 1 + rand.IntN(3)
		w.crash(things, rand.IntN(2) == 0, func(Request) { <-time.After(moment) }, target&1 != 0, target&2 != 0)
	}
	w.finish(things)
}

func TestTruncatedTemplateIsRebuilt(t *testing.T) {
	b, err := Find(t.Context(), os.Getenv("FREEHOLD_TOFU"))
	if err != nil {
		t.Fatal(err)
	}
	root := t.TempDir()
	template, err := Prepare(t.Context(), root, b, "")
	if err != nil {
		t.Fatal(err)
	}
	whole, err := os.ReadFile(backendFile(template))
	if err != nil {
		t.Fatal(err)
	}
	lineage := regexp.MustCompile(`"lineage": ".*"`) // Random before OpenTofu 1.12.
	for name, content := range map[string]string{"empty": "", "half": string(whole[:len(whole)/2]), "another": "{}"} {
		if err := os.WriteFile(backendFile(template), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := Prepare(t.Context(), root, b, ""); err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		if got, err := os.ReadFile(backendFile(template)); err != nil || !bytes.Equal(lineage.ReplaceAll(got, nil), lineage.ReplaceAll(whole, nil)) {
			t.Errorf("%s: the template is %q, %v", name, got, err)
		}
	}
}

func TestMirrorWithSpecialCharacters(t *testing.T) {
	w := newRealFixture(t)
	mirror := filepath.Join(t.TempDir(), pathtest.Special+"\n")
	dir := filepath.Join(mirror, "registry.opentofu.org/example/thing/1.0.0", runtime.GOOS+"_"+runtime.GOARCH)
	pathtest.Must(t, os.MkdirAll(dir, 0o700), os.WriteFile(dir+"/terraform-provider-thing", nil, 0o700),
		os.WriteFile(w.root+"/main.tf", []byte("terraform {\nrequired_providers { thing = { source = \"example/thing\" } }\n}"), 0o600))
	template, err := Prepare(t.Context(), w.root, w.tofu, mirror)
	pathtest.Must(t, err)
	cmd := exec.CommandContext(t.Context(), w.tofu.Path, "init", "-no-color")
	cmd.Dir, cmd.Env = w.root, append(baseEnv(), "TF_CLI_CONFIG_FILE="+rcFile(template))
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("tofu init: %v\n%s", err, out)
	}
}
