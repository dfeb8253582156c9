package tofu

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// fixture is a working directory, a fake state backend and a directory for test resources.
type fixture struct {
	testing.TB
	tofu        Binary
	root        string
	dir         Dir
	template    string
	resourceDir string
	phrase      string
	runs        int

	mu      sync.Mutex
	offline bool // the backend is unavailable
	state   []byte
	serial  int64
	posts   int
	badPost []string
	server  *httptest.Server
}

// newFakeFixture uses the OpenTofu test double, for tests that exercise only the supervisor.
func newFakeFixture(t testing.TB) *fixture {
	t.Helper()
	return newFixture(t, Binary{Path: tofutest.Double, Version: tofutest.Version})
}

func newFixture(t testing.TB, b Binary) *fixture {
	t.Helper()
	if t, ok := t.(*testing.T); ok {
		t.Parallel()
	}
	w := &fixture{TB: t, tofu: b, root: filepath.Join(t.TempDir(), pathtest.Special), resourceDir: t.TempDir(), phrase: rand.Text() + rand.Text()}
	var err error
	if w.template, err = Prepare(t.Context(), w.root, b, ""); err != nil {
		t.Fatal(err)
	}
	w.dir = Dir(filepath.Join(w.root, "uid-1"))
	w.server = httptest.NewServer(http.HandlerFunc(w.serve))
	t.Cleanup(w.server.Close)
	if err := PublishBackend(w.root, w.server.URL); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = w.dir.signal(9)
		ctx, cancel := context.WithTimeout(context.Background(), wait.Timeout)
		defer cancel()
		if err := w.dir.Wait(ctx, time.Now().Add(time.Hour), time.Hour); err != nil {
			t.Errorf("processes are still running: %v", err)
		}
	})
	return w
}

func (w *fixture) serve(rw http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.offline {
		rw.WriteHeader(http.StatusBadGateway)
		return
	}
	if r.Method == http.MethodGet {
		if w.state == nil {
			rw.WriteHeader(http.StatusNotFound)
			return
		}
		_, _ = rw.Write(w.state)
		return
	}
	if err := w.takeLocked(body); err != nil {
		w.badPost = append(w.badPost, err.Error())
		rw.WriteHeader(http.StatusBadRequest)
		return
	}
	w.posts++
}

func (w *fixture) takeLocked(body []byte) error {
	env, err := ReadEnvelope(body)
	if err != nil {
		return err
	}
	if env.Serial < w.serial {
		return fmt.Errorf("serial %d after %d", env.Serial, w.serial)
	}
	w.state, w.serial = body, env.Serial
	return nil
}

func (w *fixture) storedSerial() int64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.serial
}

func (w *fixture) setOffline(offline bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.offline = offline
}

// things renders a configuration of test resources, keyed by slot.
func (w *fixture) things(things map[string]tofutest.Thing) []byte {
	return tofutest.Config(w.resourceDir, things, Encryption(""))
}

func (w *fixture) request(stages ...Stage) Request {
	w.runs++
	w.mu.Lock()
	defer w.mu.Unlock()
	return Request{
		Run: fmt.Sprintf("run-%d", w.runs), Tenant: "prod", Tofu: w.tofu.Path, Template: w.template, Stages: stages,
		State: w.state, Passphrase: w.phrase, Credential: rand.Text(), Deadline: time.Now().Add(5 * time.Minute), Grace: 30 * time.Second,
	}
}

func (w *fixture) self() []string {
	self, err := os.Executable()
	if err != nil {
		w.Fatal(err)
	}
	return []string{self, "tofu-run"}
}

func (w *fixture) start(req Request) {
	w.Helper()
	if err := w.dir.Start(w.Context(), w.self(), req); err != nil {
		w.Fatal(err)
	}
}

func (w *fixture) wait(req Request) {
	w.Helper()
	ctx, cancel := context.WithTimeout(w.Context(), wait.Timeout)
	defer cancel()
	if err := w.dir.Wait(ctx, req.Deadline, req.Grace); err != nil {
		w.Fatal(err)
	}
}

// do runs req to completion.
func (w *fixture) do(req Request) Outcome {
	w.Helper()
	w.start(req)
	w.wait(req)
	o, err := w.dir.Outcome(req.Run)
	if err != nil {
		stderr, _ := os.ReadFile(filepath.Join(w.dir.run(req.Run), "stderr"))
		w.Fatalf("run %s: %v\n%s", req.Run, err, stderr)
	}
	return o
}

// collect recovers leftover states, as the server does.
func (w *fixture) collect() (delivered int) {
	w.Helper()
	left, err := w.dir.Leftovers()
	if err != nil {
		w.Fatal(err)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, l := range left {
		if l.Serial > w.serial {
			if err := w.takeLocked(l.Body); err != nil {
				w.Fatal(err)
			}
			delivered++
		}
		if err := l.Remove(); err != nil {
			w.Fatal(err)
		}
	}
	return delivered
}

// inState returns the slot keys in the stored state.
func (w *fixture) inState() map[string]bool {
	w.Helper()
	raw, err := Pull(w.Context(), w.tofu, w.template, w.server.URL+"/state", "r", "r", w.phrase)
	if err != nil {
		w.Fatal(err)
	}
	var v struct {
		Resources []struct {
			Instances []struct {
				Key string `json:"index_key"`
			} `json:"instances"`
		} `json:"resources"`
	}
	if err := json.Unmarshal(raw, &v); err != nil {
		w.Fatal(err)
	}
	keys := map[string]bool{}
	for _, r := range v.Resources {
		for _, i := range r.Instances {
			keys[i.Key] = true
		}
	}
	return keys
}

func (w *fixture) exists(name string) bool {
	_, err := os.Stat(filepath.Join(w.resourceDir, name))
	return err == nil
}
