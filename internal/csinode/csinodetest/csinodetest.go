// Package csinodetest runs the node plugin on loop devices, which a directory in place of sysfs presents
// as SCSI disks. It requires root.
package csinodetest

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/csinode"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// Isolate reports whether the test has its own mount namespace. If not, it runs the test again in one,
// and the caller must return.
func Isolate(t *testing.T) bool {
	const marker = "FREEHOLD_TEST_MOUNT_NAMESPACE"
	if os.Getenv(marker) != "" {
		return true
	}
	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$", "-test.timeout=5m")
	cmd.Env = append(os.Environ(), marker+"=1", "PATH="+os.Getenv("PATH")+":/usr/sbin")
	cmd.SysProcAttr = &syscall.SysProcAttr{Unshareflags: unix.CLONE_NEWNS, Pdeathsig: unix.SIGKILL}
	cmd.Stdout = t.Output()
	cmd.Stderr = cmd.Stdout
	pathtest.Must(t, cmd.Run())
	return false
}

// Node is a running plugin.
type Node struct {
	Plugin     *csinode.Plugin
	Socket     string
	Registered atomic.Bool

	t     *testing.T
	dir   string
	loops map[string]*os.File // by volume ID
}

// Start runs a plugin until the test ends.
func Start(t *testing.T, name string) *Node {
	n := &Node{t: t, dir: t.TempDir(), loops: map[string]*os.File{}}
	dir, err := os.Open(n.dir)
	pathtest.Must(t, err)
	t.Cleanup(func() { _ = dir.Close() })
	n.Socket = fmt.Sprintf("/proc/self/fd/%d/csi.sock", dir.Fd()) // The full path may be too long.
	n.Plugin = csinode.New(csinode.Config{Node: name, Version: "test", Sysfs: n.dir, Logger: slog.New(slog.DiscardHandler)})
	testkit.Run(t, func(ctx context.Context) error {
		return n.Plugin.Serve(ctx, n.Socket, func() error {
			n.Registered.Store(true)
			return nil
		})
	})
	wait.NoError(t, "the plugin listens", func() error { return unix.Access(n.Socket, unix.F_OK) })
	return n
}

func (n *Node) losetup(args ...string) string {
	output, err := exec.CommandContext(n.t.Context(), "losetup", args...).CombinedOutput()
	if err != nil {
		n.t.Fatalf("losetup %v: %v: %s", args, err, output)
	}
	return strings.TrimSpace(string(output))
}

// Plug attaches a volume with the data that it last had, or resizes an attached one.
func (n *Node) Plug(id string, sizeMiB int64) {
	data, err := os.OpenFile(filepath.Join(n.dir, id), os.O_CREATE|os.O_WRONLY, 0o600)
	pathtest.Must(n.t, err, data.Truncate(sizeMiB<<20), data.Close())
	if loop := n.loops[id]; loop != nil {
		n.losetup("--set-capacity", loop.Name())
		return
	}
	loop, err := os.Open(n.losetup("--find", "--show", data.Name()))
	pathtest.Must(n.t, err)
	n.losetup("--detach", loop.Name()) // This takes effect at the last close, even if the test is killed.
	n.loops[id] = loop
	page := append([]byte{0, 0x83, 0, byte(4 + len(id)), 2, 0, 0, byte(len(id))}, id...)
	pathtest.Must(n.t, os.MkdirAll(n.attributes(loop), 0o700), os.WriteFile(filepath.Join(n.attributes(loop), "vpd_pg83"), page, 0o600))
}

func (n *Node) attributes(loop *os.File) string {
	return filepath.Join(n.dir, "block", filepath.Base(loop.Name()), "device")
}

// Unplug detaches a volume, if it is attached.
func (n *Node) Unplug(id string) {
	if loop := n.loops[id]; loop != nil {
		pathtest.Must(n.t, os.RemoveAll(n.attributes(loop)), loop.Close())
		delete(n.loops, id)
	}
}
