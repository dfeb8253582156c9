//go:build integration

package qemu_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"testing"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/testkit/wait"
)

// findProcesses returns the PIDs whose command line contains all texts.
func findProcesses(t *testing.T, texts ...string) []int {
	t.Helper()
	entries, err := os.ReadDir("/proc")
	if err != nil {
		t.Fatal(err)
	}
	var found []int
next:
	for _, e := range entries {
		pid, err := strconv.Atoi(e.Name())
		if err != nil || pid == os.Getpid() {
			continue
		}
		line, err := os.ReadFile(filepath.Join("/proc", e.Name(), "cmdline"))
		if err != nil {
			continue
		}
		for _, text := range texts {
			if !bytes.Contains(line, []byte(text)) {
				continue next
			}
		}
		found = append(found, pid)
	}
	return found
}

// untilProcesses waits until exactly n processes have all the texts in their command line.
func untilProcesses(t *testing.T, n int, texts ...string) {
	t.Helper()
	wait.Until(t, fmt.Sprintf("%d processes match %q", n, texts), func() ([]int, bool) {
		pids := findProcesses(t, texts...)
		return pids, len(pids) == n
	})
}

// createNamespace creates a network namespace with a tap device and mounts it at path.
func createNamespace(t *testing.T, path, tap string, uid int) {
	t.Helper()
	if err := os.WriteFile(path, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	result := make(chan error)
	go func() {
		// Never unlock, so that the runtime discards the thread.
		runtime.LockOSThread()
		result <- func() error {
			if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
				return err
			}
			if err := unix.Mount("/proc/thread-self/ns/net", path, "", unix.MS_BIND, ""); err != nil {
				return err
			}
			device := &netlink.Tuntap{
				Name: tap, Mode: netlink.TUNTAP_MODE_TAP, Queues: 1, Owner: uint32(uid),
				Flags: netlink.TUNTAP_NO_PI | netlink.TUNTAP_VNET_HDR | netlink.TUNTAP_MULTI_QUEUE, NonPersist: false,
			}
			if err := netlink.LinkAdd(device); err != nil {
				return err
			}
			var problems error
			for _, f := range device.Fds {
				problems = errors.Join(problems, f.Close())
			}
			return errors.Join(problems, netlink.LinkSetUp(device))
		}()
	}()
	if err := <-result; err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := unix.Unmount(path, unix.MNT_DETACH); err != nil {
			t.Error(err)
		}
	})
}
