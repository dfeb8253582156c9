//go:build integration && soak

//soak:part vm-scenarios

package metal

import (
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// waitError waits until the VM reports an error with the given code.
func (h *host) waitError(id, code string) *metalv1.VM {
	h.t.Helper()
	return h.until(id, code, func(v *metalv1.VM) bool { return v.Observed.Error != nil && v.Observed.Error.Code == code })
}

// noSecrets checks that texts and the log contain no secrets or host details.
func (h *host) noSecrets(texts ...string) {
	h.t.Helper()
	for _, text := range append(texts, h.logs.String()) {
		for line := range strings.Lines(text) {
			for _, word := range []string{"SECRET", h.base, h.temp, "/proc/", "qemu-img:", "qemu-system"} {
				if strings.Contains(line, word) {
					h.t.Errorf("leaked %q: %s", word, line)
				}
			}
		}
	}
}

func TestInsufficientCapacity(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		flags  []string
		second func(spec *metalv1.VMSpec)
		grow   string
		body   map[string]any
	}{
		"storage": {
			[]string{"--storage-reserve-mib=0", "--storage-mib=600"}, func(spec *metalv1.VMSpec) { spec.DiskMiB = 400 },
			"/disk", map[string]any{"disk_mib": 1024},
		},
		"memory": {
			[]string{"--storage-reserve-mib=0", fmt.Sprintf("--memory-reserve-mib=%d", memoryMiB(t)-300)}, func(spec *metalv1.VMSpec) { spec.MemoryMiB = 200 },
			"/compute", map[string]any{"cpu_millicores": 1000, "memory_mib": 320},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newRegion(t)
			h := r.newHost(c.flags...)
			h.create("first", h.spec(public(1)))
			h.waitConverged("first")
			boot := r.bootID(public(1))

			second := h.spec(public(2))
			c.second(&second)
			h.create("second", second)
			refused := h.waitError("second", "insufficient_capacity")
			a := h.call(http.StatusConflict, http.MethodPut, vmPath("first")+c.grow, c.body)
			if a.Text("error.code") != "insufficient_capacity" || a.Field("error.retryable") != false {
				t.Errorf("%s", a.Body)
			}
			h.waitConverged("first")
			if got := r.bootID(public(1)); got != boot {
				t.Errorf("the guest rebooted: %s, was %s", got, boot)
			}
			h.noSecrets(toJSON(refused), string(a.Body))

			h.must(h.atlas().DeleteVM(t.Context(), "first"))
			h.waitConverged("second")
			r.bootID(public(2))
		})
	}
}

// memoryMiB returns the machine's total memory.
func memoryMiB(t *testing.T) int64 {
	t.Helper()
	var info unix.Sysinfo_t
	if err := unix.Sysinfo(&info); err != nil {
		t.Fatal(err)
	}
	return int64(info.Totalram) * int64(info.Unit) >> 20
}

// newSmallHost starts a host on a tmpfs with the given mount options. The test must not be parallel.
func newSmallHost(t *testing.T, options string) *host {
	t.Helper()
	small, err := os.MkdirTemp("", "small")
	if err != nil {
		t.Fatal(err)
	}
	if err := unix.Mount("tmpfs", small, "tmpfs", 0, "mode=711,"+options); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := errors.Join(unix.Unmount(small, unix.MNT_DETACH), os.Remove(small)); err != nil {
			t.Error(err)
		}
	})
	r := newRegion(t)
	t.TempDir() // The first call decides where the output of processes goes, which must not fill up.
	t.Setenv("TMPDIR", small)
	return r.newHost("--storage-reserve-mib=0")
}

// waitFault waits until the host reports a fault that contains text.
func (h *host) waitFault(text string) {
	h.t.Helper()
	wait.Until(h.t, "the host reports "+text, func() (string, bool) {
		report, err := h.atlas().Report(h.t.Context())
		if err != nil {
			return err.Error(), false
		}
		faults := toJSON(report.Faults)
		return faults, strings.Contains(faults, text)
	})
}

// Another process fills the host's file system.
func TestFullFileSystemPausesGuest(t *testing.T) {
	h := newSmallHost(t, "size=640m")
	r := h.region
	spec := h.spec(public(1))
	spec.UserData = "#!/bin/sh\ni=0; while [ $i -lt 20 ]; do i=$((i+1)); sleep 3; dd if=/dev/zero of=/blob$i bs=1M count=8; sync; done\n"
	h.create("web", spec)
	h.waitConverged("web")
	boot := r.bootID(public(1))
	post := func(path string) {
		t.Helper()
		wait.NoError(t, "POST "+path, func() error {
			response, err := r.guestAPI(public(1)).Try(http.MethodPost, path, nil)
			if err == nil && response.Status/100 != 2 {
				return fmt.Errorf("status %d", response.Status)
			}
			return err
		})
	}
	post("/log?interval=1ms")

	filler := filepath.Join(h.base, "filler")
	fill(t, filler)
	const full = "the host's disk is full"
	waitReported := func() {
		t.Helper()
		h.waitFault(full)
		h.until("web", "paused by the full disk", func(v *metalv1.VM) bool {
			return v.Observed.State == metalv1.StateFailed && v.Observed.Error != nil && strings.Contains(v.Observed.Error.Message, full)
		})
	}
	waitReported()
	a := h.call(http.StatusServiceUnavailable, http.MethodPut, vmPath("web")+"/metadata", map[string]any{"metadata": map[string]string{"k": "v"}})
	if !strings.Contains(a.Text("error.message"), full) {
		t.Errorf("the error blames something else: %s", a.Body)
	}
	for _, stop := range []func(){h.kill, h.stop} {
		stop()
		fill(t, filler)
		h.start()
		waitReported()
	}
	if err := os.Remove(filler); err != nil {
		t.Fatal(err)
	}
	h.waitConverged("web")
	if got := r.bootID(public(1)); got != boot {
		t.Errorf("the guest rebooted: %s, was %s", got, boot)
	}
	// The guest syncs each numbered line, so its log must have no gaps.
	var last, lines int
	for line := range strings.Lines(r.page(public(1), "/log/lines")) {
		fields := strings.Fields(line)
		n, err := strconv.Atoi(fields[0])
		if err != nil || lines > 0 && n != last+1 {
			t.Fatalf("after line %d: %q", last, line)
		}
		last, lines = n, lines+1
	}
	if lines == 0 {
		t.Error("the guest has written nothing")
	}
	h.noSecrets(string(a.Body))
}

// fill grows a file until the file system is full.
func fill(t *testing.T, path string) {
	t.Helper()
	f, err := os.OpenFile(path, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	for block := make([]byte, 64<<10); len(block) > 0; {
		if _, err := f.Write(block); err != nil {
			block = block[:len(block)/2]
		}
	}
}

func TestCrashBackoff(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost()
	h.create("web", h.spec(public(1)))
	h.waitConverged("web")
	var waits []time.Duration
	failed := 0
	for range 4 {
		pid := h.onlyProcess()
		began := time.Now()
		if err := syscall.Kill(pid, syscall.SIGKILL); err != nil {
			t.Fatal(err)
		}
		h.until("web", "restarted", func(v *metalv1.VM) bool {
			if v.Observed.State == metalv1.StateFailed {
				failed++
				if v.Observed.Error == nil || v.Observed.Error.Code != metalv1.CodeInternal {
					t.Errorf("VM after the kill: %s", toJSON(v))
				}
				h.noSecrets(toJSON(v))
			}
			found := h.processes()
			for _, pids := range found {
				if slices.Contains(pids, strconv.Itoa(pid)) {
					return false
				}
			}
			return len(found) > 0
		})
		waits = append(waits, time.Since(began))
		h.waitConverged("web")
	}
	if failed == 0 {
		t.Error("the VM was never reported as failed")
	}
	// Check only lower bounds: upper bounds depend on machine load.
	for i, w := range waits {
		if least := time.Second << i; w < least-200*time.Millisecond {
			t.Errorf("crash %d: restarted after %s, want at least %s", i+1, w, least)
		}
	}
	r.bootID(public(1))
}

func TestGuestPowerOff(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost()
	spec := h.spec(public(1))
	// User data runs once, so the next boot stays up.
	spec.UserData = "#!/bin/sh\npoweroff\n"
	h.create("web", spec)
	off := func(v *metalv1.VM) bool { return v.Observed.State == metalv1.StateStopped && v.Observed.Error == nil }
	h.until("web", "stopped", off)
	h.kill()
	h.start()
	v := h.until("web", "stopped", off)
	if v.Desired.Power != metalv1.PowerRunning || v.Desired.Generation != 1 || len(h.processes()) > 0 {
		t.Errorf("powered-off VM has processes %v: %s", h.processes(), toJSON(v))
	}
	if v = h.setPower("web", metalv1.PowerRunning); v.Desired.Generation != 2 {
		t.Errorf("generation = %d after powering on, want 2", v.Desired.Generation)
	}
	h.waitConverged("web")
	r.bootID(public(1))
}

func TestInvalidImages(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost("--storage-reserve-mib=0", "--storage-mib=600")
	dir := t.TempDir()
	l := r.outside.listen(t, net.JoinHostPort(outside4, "0"))
	serve(t, l, http.FileServer(http.Dir(dir)))
	guest := proctest.Tool(t, "guest")
	whole, err := os.ReadFile(filepath.Join(guest, "rootfs.qcow2"))
	if err != nil {
		t.Fatal(err)
	}
	put := func(name string, data []byte) string {
		t.Helper()
		if err := os.WriteFile(filepath.Join(dir, name), data, 0o600); err != nil {
			t.Fatal(err)
		}
		sum := sha256.Sum256(data)
		return hex.EncodeToString(sum[:])
	}
	qcow2 := func(name string, arguments ...string) string {
		t.Helper()
		path := filepath.Join(dir, name)
		proctest.Run(t, exec.Command("qemu-img", append(append([]string{"create", "-q", "-u", "-f", "qcow2"}, arguments...), path, "64M")...))
		data, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		return put(name, data)
	}
	const wrong = "00000000000000000000000000000000000000000000000000000000000000ff"
	put("wrong", whole)
	put("page", []byte("<html>sign in</html>"))
	external := filepath.Join(dir, "external-data")
	for name, digest := range map[string]string{
		"wrong":     wrong,
		"truncated": put("truncated", whole[:len(whole)/2]),
		"shadow":    qcow2("shadow", "-b", "/etc/shadow", "-F", "raw"),
		"external":  qcow2("external", "-o", "data_file="+external),
		"bomb":      put("bomb", bomb(t)),
		"page":      r.images.digests["rootfs.qcow2"],
	} {
		spec := h.spec("")
		spec.Image.Ref = name + "@1"
		spec.Image.RootFS = &metalv1.ImageSource{URL: fmt.Sprintf("http://%s/%s?signature=%s", l.Addr(), name, newSecret("signature")), SHA256: digest}
		h.create(name, spec)
		v := h.until(name, "failed", func(v *metalv1.VM) bool { return v.Observed.Error != nil })
		code, message := v.Observed.Error.Code, v.Observed.Error.Message
		want := "image_integrity_failed"
		if name == "bomb" {
			want = "insufficient_capacity" // valid, but too large for this host
		}
		if code != want {
			t.Errorf("%s: %s: %s", name, code, message)
		}
		t.Logf("%s: %s", name, message)
		h.noSecrets(toJSON(v))
		if strings.Contains(message, "/etc") || strings.Contains(message, external) {
			t.Errorf("%s: error leaks a path from the image: %s", name, message)
		}
		if left, _ := filepath.Glob(filepath.Join(h.base, "images", "*")); len(left) > 0 {
			t.Errorf("%s: leaked image files: %v", name, left)
		}
		h.must(h.atlas().DeleteVM(t.Context(), name))
		h.waitDeleted(name)
	}
}

// bomb returns a small gzip file that expands to a raw disk of 4 GiB.
func bomb(t *testing.T) []byte {
	t.Helper()
	var inner bytes.Buffer
	w, err := gzip.NewWriterLevel(&inner, gzip.BestSpeed)
	if err != nil {
		t.Fatal(err)
	}
	data := bytes.Repeat([]byte("bomb"), 4<<20)
	copy(data[510:], "\x55\xaa") // a boot sector, without which it is rejected before it is unpacked
	if _, err := w.Write(data); err != nil {
		t.Fatal(err)
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	// Concatenated gzip members form a valid file.
	return bytes.Repeat(inner.Bytes(), 256)
}
