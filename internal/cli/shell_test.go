package cli

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/server/servertest"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

var update = flag.Bool("update", false, "rewrite the golden files")

func TestMain(m *testing.M) { os.Exit(tofutest.Run(m)) }

// shell runs the CLI against the real server. The Cloud controllers are off.
type shell struct {
	t      *testing.T
	server *servertest.Server
	home   string
	env    map[string]string
	stdin  string
	input  io.Reader // replaces stdin

	httpClient *http.Client // set in virtual time

	mu       sync.Mutex
	requests []string
	stubs    map[string]servertest.Interceptor // by "METHOD /path"
}

func newShell(t *testing.T) *shell { return newShellOn(t, servertest.New(t)) }

func inVirtualTime(t *testing.T, test func(*testing.T, *shell)) {
	bubble.Test(t, func(t *testing.T) {
		s := newShellOn(t, servertest.NewInMemory(t))
		s.httpClient = s.server.HTTPClient
		test(t, s)
	})
}

func newShellOn(t *testing.T, server *servertest.Server) *shell {
	s := &shell{t: t, server: server, home: t.TempDir(), stubs: map[string]servertest.Interceptor{}}
	s.env = map[string]string{"HOME": s.home, "FREEHOLD_SERVER": server.URL, "FREEHOLD_TOKEN": server.Token}
	t.Chdir(s.home)
	server.Intercept(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		s.mu.Lock()
		s.requests = append(s.requests, r.Method+" "+r.URL.RequestURI())
		stub := s.stubs[r.Method+" "+r.URL.Path]
		s.mu.Unlock()
		if stub != nil {
			stub(w, r, next)
		} else {
			next.ServeHTTP(w, r)
		}
	})
	return s
}

func (s *shell) intercept(route string, i servertest.Interceptor) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stubs[route] = i
}

// stub fixes the response of a route that needs OpenTofu or machines. Strings are sent verbatim.
func (s *shell) stub(route string, status int, body any) {
	s.intercept(route, func(w http.ResponseWriter, _ *http.Request, _ http.Handler) {
		w.WriteHeader(status)
		if text, ok := body.(string); ok {
			_, _ = io.WriteString(w, text)
		} else {
			_ = json.NewEncoder(w).Encode(body)
		}
	})
}

// takeRequests returns the requests since the last call.
func (s *shell) takeRequests() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	requests := s.requests
	s.requests = nil
	return requests
}

func (s *shell) assertNoWrites() {
	s.t.Helper()
	for _, r := range s.takeRequests() {
		if !strings.HasPrefix(r, "GET ") {
			s.t.Errorf("unexpected request: %s", r)
		}
	}
}

func (s *shell) file(name, content string) string {
	s.t.Helper()
	file := filepath.Join(s.home, name)
	must(s.t, os.MkdirAll(filepath.Dir(file), 0o755))
	must(s.t, os.WriteFile(file, []byte(content), 0o644))
	return file
}

func (s *shell) execute(ctx context.Context, stdout, stderr io.Writer, args []string) int {
	root := &cobra.Command{Use: "freehold"}
	Attach(root, Options{
		Version: "test", In: cmp.Or[io.Reader](s.input, strings.NewReader(s.stdin)), Out: stdout, Err: stderr, HTTPClient: s.httpClient,
		Getenv: func(name string) string { return s.env[name] },
	})
	root.SetArgs(args)
	return Run(ctx, root)
}

type result struct {
	code     int
	out, err string
}

func (s *shell) run(args ...string) result {
	var stdout, stderr bytes.Buffer
	code := s.execute(s.t.Context(), &stdout, &stderr, args)
	if s.httpClient != nil {
		synctest.Wait()
	}
	return result{code, stdout.String(), stderr.String()}
}

// ok requires exit status 0 and returns standard output.
func (s *shell) ok(args ...string) string {
	s.t.Helper()
	r := s.run(args...)
	if r.code != 0 {
		s.t.Fatalf("freehold %s: exit %d\n%s%s", strings.Join(args, " "), r.code, r.out, r.err)
	}
	return r.out
}

// fails requires exit status 1 and returns standard error.
func (s *shell) fails(args ...string) string {
	s.t.Helper()
	r := s.run(args...)
	if r.code != 1 || r.err == "" {
		s.t.Fatalf("freehold %s: exit %d\n%s%s", strings.Join(args, " "), r.code, r.out, r.err)
	}
	return r.err
}

// transcript runs the commands and returns them with their output.
func (s *shell) transcript(commands ...string) string {
	var b strings.Builder
	for _, line := range commands {
		r := s.run(strings.Fields(line)...)
		fmt.Fprintf(&b, "$ freehold %s\n%s%s", line, r.out, r.err)
		if r.code != 0 {
			fmt.Fprintf(&b, "[exit %d]\n", r.code)
		}
		b.WriteString("\n")
	}
	return b.String()
}

type syncBuffer struct{ testkit.Buffer }

func (s *syncBuffer) await(t *testing.T, text string) {
	t.Helper()
	wait.Until(t, fmt.Sprintf("the output contains %q", text), func() (*syncBuffer, bool) { return s, strings.Contains(s.String(), text) })
}

type job struct {
	out, err  syncBuffer
	code      chan int
	interrupt context.CancelFunc
}

// background starts a command in virtual time and returns once it blocks.
func (s *shell) background(args ...string) *job {
	ctx, cancel := context.WithCancel(s.t.Context())
	j := &job{code: make(chan int, 1), interrupt: cancel}
	go func() { j.code <- s.execute(ctx, &j.out, &j.err, args) }()
	synctest.Wait()
	return j
}

// exits waits for the exit status and checks that standard error contains the messages.
func (j *job) exits(t *testing.T, code int, messages ...string) {
	t.Helper()
	wait.Until(t, "the command exits", func() (string, bool) { return j.out.String() + j.err.String(), len(j.code) > 0 })
	if got := <-j.code; got != code {
		t.Fatalf("exit %d, want %d\n%s%s", got, code, &j.out, &j.err)
	}
	has(t, j.err.String(), messages...)
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func want(t *testing.T, got string, lines ...string) {
	t.Helper()
	if text := strings.Join(lines, "\n") + "\n"; got != text && (got != "" || len(lines) > 0) {
		t.Errorf("got\n%swant\n%s", got, text)
	}
}

func has(t *testing.T, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("missing %q in:\n%s", part, text)
		}
	}
}

// testdata is absolute because shells change the working directory.
var testdata, _ = filepath.Abs("testdata")

// variable matches the values that differ between runs, after their prefixes.
var variable = regexp.MustCompile(`(127\.0\.0\.1:|UID: +|(?:uid|resourceVersion|_token|correlationId)"?: "?|--token |, request |restart-|attempt-)[\w.-]+`)

func golden(t *testing.T, name, got string) {
	t.Helper()
	got = variable.ReplaceAllString(got, "${1}X")
	file := filepath.Join(testdata, name+".golden")
	diff := testkit.GoldenDiff(t, file, got, *update)
	if diff != "" {
		t.Errorf("output changed; if that is intended, run go test -update\n%s", diff)
	}
}
