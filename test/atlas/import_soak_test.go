//go:build integration && soak

//soak:part hardware

package atlas

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

const exportGuest = `
sed /Firmware/d ../../internal/kernel/diskimage/testdata/virtualbox.ovf >"$1/app.ovf"
cd "$1"
qemu-img convert -O vmdk "$2" app.vmdk
qemu-img convert -O vhdx "$2" app.vhdx
qemu-img convert -O vmdk -o subformat=streamOptimized "$2" app-disk001.vmdk
sha256sum --tag app.ovf app-disk001.vmdk >app.mf
tar --format ustar -cf app.ova app.ovf app-disk001.vmdk app.mf
head -c 10M app.ova >short.ova`

func TestImportedDisksBoot(t *testing.T) {
	s, dir := startSandbox(t), t.TempDir()
	proctest.Run(t, exec.Command("sh", "-ec", exportGuest, "sh", dir, filepath.Join(proctest.Tool(s, "guest"), "disk.qcow2")))
	site := httptest.NewServer(http.FileServer(http.Dir(dir)))
	defer site.Close()
	s.fails(s.command("freehold", "create", "image", "short", "--file", filepath.Join(dir, "short.ova")), "truncated")
	s.freehold("create image ova --file %s/app.ova --wait", dir)
	s.freehold("create image vmdk --file %s/app.vmdk --wait", dir)
	s.freehold("create image vhdx --url %s/app.vhdx --wait", site.URL)
	// The test guest has only virtio drivers.
	const create = "create vm %s --image %[1]s --memory 256Mi --disk 512Mi --disk-bus virtio --nic-model virtio"

	s.run("a conversion dies with metald and is repeated", func(s sandbox) {
		s.freehold(create, "ova")
		pid := s.suspendConversion()
		s.killHosts()
		wait.Until(s, "the conversion ends", func() (int, bool) { return pid, !isConversion(pid) })
		s.freehold("wait vm ova")
		s.get("ova", "/hostname")
	})
	s.run("the destination of a migration converts the disk itself", func(s sandbox) {
		const state = "cat /proc/sys/kernel/random/boot_id; echo 3 >/proc/sys/vm/drop_caches; head -c 8000000 /dev/vda | md5sum"
		before := s.ssh("ova", state)
		s.freehold("delete image ova")
		s.freehold("migrate vm ova --wait")
		if after := s.ssh("ova", state); after != before {
			s.Errorf("the guest had %q, and now has %q", before, after)
		}
		s.freehold("delete vm ova")
	})
	for _, name := range []string{"vmdk", "vhdx"} {
		s.freehold(create+" --wait", name)
		s.get(name, "/hostname")
	}
	for _, pattern := range []string{".fetch-*", "*/rootfs.extracted", "*/rootfs.converted"} {
		if left, _ := filepath.Glob(filepath.Join(s.baseDir("*"), "images", pattern)); len(left) > 0 {
			t.Errorf("the conversions left %v", left)
		}
	}
}

// suspendConversion waits for a host to convert a disk, and stops that process.
func (s sandbox) suspendConversion() (pid int) {
	s.Helper()
	tick := time.Tick(5 * time.Millisecond) // a conversion is short
	for start := time.Now(); time.Since(start) < wait.Timeout; <-tick {
		for _, metald := range childrenOf(s.server.PID()) {
			for _, pid := range childrenOf(metald) {
				if isConversion(pid) && syscall.Kill(pid, syscall.SIGSTOP) == nil {
					return pid
				}
			}
		}
	}
	s.Fatal("no host has started a conversion")
	return 0
}

func isConversion(pid int) bool {
	args, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
	return strings.Contains(string(args), "qemu-img\x00convert")
}

func childrenOf(parent int) (pids []int) {
	lists, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/children", parent))
	for _, list := range lists {
		children, _ := os.ReadFile(list)
		for child := range strings.FieldsSeq(string(children)) {
			pid, _ := strconv.Atoi(child)
			pids = append(pids, pid)
		}
	}
	return pids
}
