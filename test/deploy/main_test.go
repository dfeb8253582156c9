//go:build integration

// Package deploy tests the output of "make dist", the Helm chart and the alert rules.
package deploy

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"sync"
	"testing"

	"freehold.dev/freehold/internal/testkit/wait"
)

const (
	repository = "../.."
	version    = "v1.2.3-rc.1-4-gabcdef0"
	password   = "correct horse battery staple"
)

// shared holds the fixtures that several tests use.
var shared string

func TestMain(m *testing.M) {
	var err error
	if shared, err = os.MkdirTemp("", "fh-deploy-"); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	defer os.RemoveAll(shared)
	m.Run()
}

var buildDist = sync.OnceValue(func() error {
	_, err := output(exec.Command("make", "-C", repository, "dist",
		"PLATFORMS=linux/"+runtime.GOARCH, "VERSION="+version, "DIST="+filepath.Join(shared, "dist")))
	return err
})

// artifact returns the path of the one file of "make dist" that matches pattern.
func artifact(t *testing.T, pattern string) string {
	t.Helper()
	check(t, buildDist())
	found, _ := filepath.Glob(filepath.Join(shared, "dist", pattern))
	if len(found) != 1 {
		t.Fatalf("%s matches %q", pattern, found)
	}
	return found[0]
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// output returns the standard output of cmd. An error includes all of its output.
func output(cmd *exec.Cmd) (string, error) {
	out, err := cmd.Output()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		err = fmt.Errorf("%s: %w\n%s%s", cmd, err, out, exit.Stderr)
	}
	return strings.TrimSpace(string(out)), err
}

func run(t *testing.T, name string, args ...string) string {
	t.Helper()
	out, err := output(exec.CommandContext(t.Context(), name, args...))
	check(t, err)
	return out
}

func contains(t *testing.T, text string, wanted ...string) {
	t.Helper()
	for _, want := range wanted {
		if !strings.Contains(text, want) {
			t.Errorf("%q is missing from:\n%.4000s", want, text)
		}
	}
}

func readFile(t *testing.T, path ...string) string {
	t.Helper()
	content, err := os.ReadFile(filepath.Join(path...))
	check(t, err)
	return string(content)
}

// cli runs the freehold command with a configuration of its own.
type cli struct {
	command []string
	home    string
}

func (c cli) try(args ...string) (string, error) { return c.input("", args...) }

func (c cli) input(stdin string, args ...string) (string, error) {
	cmd := exec.Command(c.command[0], append(c.command[1:len(c.command):len(c.command)], args...)...)
	cmd.Env, cmd.Stdin = []string{"HOME=" + c.home}, strings.NewReader(stdin)
	return output(cmd)
}

func (c cli) run(t *testing.T, args ...string) string {
	t.Helper()
	out, err := c.try(args...)
	check(t, err)
	return out
}

// login waits for the server and logs in as "admin".
func (c cli) login(t *testing.T, url, password string) {
	t.Helper()
	wait.NoError(t, "admin can log in", func() error {
		_, err := c.input(password, "login", url, "--username", "admin", "--password-stdin")
		return err
	})
}

// example returns the YAML block of a how-to guide that contains text.
func example(t *testing.T, page, text string) string {
	t.Helper()
	block := regexp.MustCompile("(?s)```yaml\n([^`]*" + regexp.QuoteMeta(text) + "[^`]*)```").FindStringSubmatch(readFile(t, repository, "docs/how-to", page+".md"))
	if block == nil {
		t.Fatalf("%s has no example with %q", page, text)
	}
	return block[1]
}
