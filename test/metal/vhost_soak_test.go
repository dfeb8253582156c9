//go:build integration && soak

//soak:part systemd-host

package metal

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// TestVhost runs itself in a Debian guest, which has KVM and vhost-net even if this machine does not.
func TestVhost(t *testing.T) {
	const nested = "FREEHOLD_TEST_NESTED"
	if os.Getenv(nested) != "" {
		bootWithVhost(t)
		return
	}
	// The guest needs static binaries, and is too slow for the race detector.
	bin := t.TempDir()
	proctest.Run(t, exec.Command("sh", "-ec", `export CGO_ENABLED=0
		go build -ldflags=-s -o "$0" ../../cmd/metald ../../cmd/metald-launch
		go test -ldflags=-s -vet=off -tags integration,soak -c -o "$0/test"`, bin))
	files, _ := filepath.Glob(bin + "/*")
	for _, name := range []string{"SHA256SUMS", "vmlinuz", "initrd", "rootfs.qcow2"} {
		files = append(files, filepath.Join(proctest.Tool(t, "guest"), name))
	}
	s := newRegion(t).newSystemdHost(t, 1536, 4096)
	s.upload("/opt", files...)
	s.timeout = 3 * nestedTimeout
	t.Log(s.run("chmod +x /opt/*; FREEHOLD_BIN=/opt FREEHOLD_GUEST=/opt " + nested + "=1 /opt/test -test.v -test.run '^TestVhost$'"))
}

func bootWithVhost(t *testing.T) {
	proctest.Run(t, exec.Command("modprobe", "vhost_net"))
	r := newRegion(t)
	h := r.newHost("--memory-reserve-mib", "0", "--storage-reserve-mib", "0")
	spec := h.spec(public(1))
	spec.CPUMillicores, spec.Image.Cmdline = 2000, "quiet"
	h.create("web", spec)
	wait.Within(t, 2*nestedTimeout, "the guest boots", func() (string, bool) {
		<-time.After(5 * time.Second) // frequent requests would take the host's only CPU
		_, err := r.guestPage(public(1), "/boot-id")
		return fmt.Sprint(err), err == nil
	})
	// New connections are spread over the queues.
	for range 8 {
		_, err := r.guestPage(public(1), "/boot-id")
		pathtest.Must(t, err)
	}
	threads := proctest.Run(t, exec.Command("ps", "-eLo", "comm"))
	if got := strings.Count(threads, "vhost-"+h.processOf("web")); got != 2 {
		t.Errorf("QEMU has %d vhost workers, want 2", got)
	}
	// If vhost fails to start, QEMU only logs that and moves the packets itself.
	log, err := os.ReadFile(filepath.Join(h.base, "vms", "web", "qemu.log"))
	if err != nil || strings.Contains(string(log), "vhost") {
		t.Errorf("QEMU's log: %s, %v", log, err)
	}
}
