//go:build integration

package etcdarchive

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestRestoredEtcdRefusesOldRevisions(t *testing.T) {
	dir := t.TempDir()
	command := func(name string, args ...string) *exec.Cmd {
		cmd := exec.CommandContext(t.Context(), filepath.Join(proctest.Tool(t, "kubernetes"), name), args...)
		cmd.Dir = dir
		return cmd
	}
	var url string
	expect := func(want string, args ...string) {
		t.Helper()
		out, err := command("etcdctl", append(args, "--endpoints="+url)...).CombinedOutput()
		if !strings.Contains(string(out), want) {
			t.Fatalf("etcdctl %v: got %s (%v), want %q", args, out, err, want)
		}
	}
	start := func(data string) *proctest.Process {
		url = "http://127.0.0.1:" + services.Port(t)
		p := proctest.Start(t, command("etcd", "--data-dir="+data, "--listen-client-urls="+url, "--advertise-client-urls="+url,
			"--listen-peer-urls=http://127.0.0.1:0"))
		wait.NoError(t, "etcd is healthy", func() error { return command("etcdctl", "--endpoints="+url, "endpoint", "health").Run() })
		return p
	}
	etcd := start("original")
	value := strings.Repeat("x", 100_000)
	expect("OK", "put", "kept", value)

	// The first snapshot was never compacted. For the second, the clock stands still.
	now := time.Now()
	for _, want := range []int64{now.UnixMicro(), now.UnixMicro() + minAdvance} {
		expect("Snapshot saved", "snapshot", "save", "snapshot")
		_ = etcd.Stop(syscall.SIGKILL)
		snapshot, err := os.ReadFile(filepath.Join(dir, "snapshot"))
		pathtest.Must(t, err)
		advanced, err := advance(bytes.NewReader(snapshot), now, func(err error) { t.Error(err) })
		pathtest.Must(t, err, os.WriteFile(filepath.Join(dir, "advanced"), advanced, 0o600))
		expect("totalKey", "snapshot", "status", "advanced", "-w", "json") // It checks every page.
		expect("restored snapshot", "snapshot", "restore", "advanced", "--data-dir", fmt.Sprint(want))

		etcd = start(fmt.Sprint(want))
		expect(value, "get", "kept")
		expect("has been compacted", "get", "kept", "--rev", fmt.Sprint(want-1))
		expect(fmt.Sprintf(`"revision":%d`, want+1), "put", "new", "value", "-w", "json")
	}
}
