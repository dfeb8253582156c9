//go:build integration && soak

//soak:part server-faults

package test

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// untilStatus waits until the server's status contains text.
func (p *server) untilStatus(t *testing.T, status, text string) {
	t.Helper()
	wait.Until(t, "the server is "+status, func() (string, bool) {
		got := p.want(http.StatusOK, "GET", "/api/v1/status", "")
		return got.json(), got.str("status") == status && strings.Contains(got.json(), text)
	})
}

// fillDisk uses up the space in dir, and returns the path of the file that does.
func fillDisk(t *testing.T, dir string) string {
	t.Helper()
	f, err := os.Create(filepath.Join(dir, "ballast"))
	for block := make([]byte, 4096); err == nil; {
		_, err = f.Write(block)
	}
	if _ = f.Close(); !errors.Is(err, syscall.ENOSPC) {
		t.Fatal(err)
	}
	return f.Name()
}

func TestStartOnFullDisk(t *testing.T) {
	t.Parallel()
	for name, stop := range map[string]func(*server){
		"after a clean stop": func(p *server) { p.Terminate() },
		"after a crash":      func(p *server) { p.Kill() },
		"without its caches": func(p *server) {
			p.Terminate()
			// A new host name requires a new certificate.
			p.args = append(p.args, "--listen", "127.0.0.2:0")
			if err := errors.Join(os.RemoveAll(filepath.Join(p.dir, "nats")), os.RemoveAll(filepath.Join(p.dir, "tofu"))); err != nil {
				t.Error(err)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			disk := t.TempDir()
			if err := syscall.Mount("tmpfs", disk, "tmpfs", 0, "size=64m"); err != nil {
				t.Fatalf("mount a tmpfs (requires root): %v", err)
			}
			t.Cleanup(func() { _ = syscall.Unmount(disk, syscall.MNT_DETACH) })
			sim := startSim(t, 2)
			p := startServer(t, filepath.Join(disk, "data"))
			p.register(t, sim.Addresses)
			p.create(t, "prod", 1, 0)
			p.untilActive(t, "prod", 1)
			stop(p)
			// The database has used up its reserve.
			if err := os.Remove(filepath.Join(p.dir, "freehold.db.reserve")); err != nil {
				t.Fatal(err)
			}
			ballast := fillDisk(t, disk)

			p.Process = start(t, nil, "freehold", append([]string{"server", "--data", p.dir, "--listen", "127.0.0.1:0", "--apply-debounce", "100ms"}, p.args...)...)
			p.url = p.ReadyField("api")
			p.client.Transport.(*http.Transport).TLSClientConfig.ServerName = "localhost"
			p.want(http.StatusOK, "GET", "/api/v1/tenants/prod", "")
			p.want(http.StatusServiceUnavailable, "GET", "/readyz", "")
			p.untilStatus(t, "degraded", "the disk is full")

			if err := os.Remove(ballast); err != nil {
				t.Fatal(err)
			}
			p.untilStatus(t, "ok", "")
			p.want(http.StatusOK, "GET", "/readyz", "")
			run(t, "backup", filepath.Join(t.TempDir(), "freehold.backup"), "--data", p.dir)
			p.create(t, "second", 1, 0)
			p.untilActive(t, "second", 1)
			p.untilActive(t, "prod", 1)
			if code := p.Terminate(); code != 0 {
				t.Errorf("exit code %d", code)
			}
		})
	}
}

// The first start is killed as soon as each of its files appears.
func TestFirstStartSurvivesKill(t *testing.T) {
	t.Parallel()
	for _, file := range []string{"tls.key", "freehold.db", "freehold.db-wal", "freehold.db.revision", "root.key*", "root.key", "tofu", "tofu/backend.url"} {
		dir := t.TempDir()
		p := proctest.Start(t, proctest.ServerCommand(t, dir))
		wait.Until(t, file+" exists", func() (string, bool) {
			for range 1000 { // Polling between waits would miss the moment.
				if found, _ := filepath.Glob(filepath.Join(dir, file)); len(found) > 0 {
					return "", true
				}
			}
			return fmt.Sprint(os.ReadDir(dir)), false
		})
		p.Kill()
		startServer(t, dir).Kill()
	}
}
