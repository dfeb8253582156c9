//go:build integration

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

	"freehold.dev/freehold/internal/testkit/wait"
)

// fails waits until the VM says why it is not as declared.
func (h *host) fails(id, code string) *answer {
	h.t.Helper()
	return h.until(id, code, func(a *answer) bool { return a.word("observed", "error", "code") == code })
}

// secretless checks that what was said and logged has nothing that only the host may know.
func (h *host) secretless(texts ...string) {
	h.t.Helper()
	for _, text := range append(texts, h.logs.String()) {
		for line := range strings.Lines(text) {
			for _, word := range []string{"SECRET", h.base, h.temp, "/proc/", "qemu-img:", "qemu-system"} {
				if strings.Contains(line, word) {
					h.t.Errorf("%q is told: %s", word, line)
				}
			}
		}
	}
}

func TestAFullHostRefusesAndItsGuestsGoOn(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		flags  []string
		second func(spec map[string]any)
		grow   string
		body   map[string]any
	}{
		"storage": {
			[]string{"--storage-reserve-mib=0", "--storage-mib=600"}, func(spec map[string]any) { spec["disk_mib"] = 400 },
			"/disk", map[string]any{"disk_mib": 1024},
		},
		"memory": {
			[]string{"--storage-reserve-mib=0", fmt.Sprintf("--memory-reserve-mib=%d", memoryMiB(t)-300)}, func(spec map[string]any) { spec["memory_mib"] = 200 },
			"/compute", map[string]any{"cpu_millicores": 1000, "memory_mib": 320},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newRegion(t)
			h := r.newHost(c.flags...)
			h.call(http.StatusAccepted, http.MethodPut, vm("first"), h.spec(public(1)))
			h.settled("first")
			boot := r.bootID(public(1))

			second := h.spec(public(2))
			c.second(second)
			h.call(http.StatusAccepted, http.MethodPut, vm("second"), second)
			refused := h.fails("second", "insufficient_capacity")
			a := h.call(http.StatusConflict, http.MethodPut, vm("first")+c.grow, c.body)
			if a.word("error", "code") != "insufficient_capacity" || a.at("error", "retryable") != false {
				t.Errorf("%s", a.text)
			}
			h.settled("first")
			if got := r.bootID(public(1)); got != boot {
				t.Errorf("the guest booted: %s, before %s", got, boot)
			}
			h.secretless(refused.text, a.text)

			h.call(http.StatusAccepted, http.MethodDelete, vm("first"), nil)
			h.settled("second")
			r.bootID(public(2))
		})
	}
}

// memoryMiB is the machine's.
func memoryMiB(t *testing.T) int64 {
	t.Helper()
	var info unix.Sysinfo_t
	if err := unix.Sysinfo(&info); err != nil {
		t.Fatal(err)
	}
	return int64(info.Totalram) * int64(info.Unit) >> 20
}

// TestAFileSystemThatIsFullHoldsTheGuest: something else has filled the disk of the host.
func TestAFileSystemThatIsFullHoldsTheGuest(t *testing.T) {
	small, err := os.MkdirTemp("", "small")
	if err != nil {
		t.Fatal(err)
	}
	if err := unix.Mount("tmpfs", small, "tmpfs", 0, "size=640m,mode=711"); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := errors.Join(unix.Unmount(small, unix.MNT_DETACH), os.Remove(small)); err != nil {
			t.Error(err)
		}
	})
	t.Setenv("TMPDIR", small)
	r := newRegion(t)
	h := r.newHost("--storage-reserve-mib=0")
	spec := h.spec(public(1))
	spec["user_data"] = "#!/bin/sh\ni=0; while [ $i -lt 20 ]; do i=$((i+1)); sleep 3; dd if=/dev/zero of=/blob$i bs=1M count=8; sync; done\n"
	h.call(http.StatusAccepted, http.MethodPut, vm("web"), spec)
	h.settled("web")
	boot := r.bootID(public(1))
	post := func(path string) {
		t.Helper()
		wait.NoError(t, "POST "+path, func() error {
			response, err := r.world.client().Post("http://"+public(1)+path, "text/plain", nil)
			if err != nil {
				return err
			}
			defer response.Body.Close()
			if response.StatusCode/100 != 2 {
				return fmt.Errorf("%s", response.Status)
			}
			return nil
		})
	}
	post("/log?interval=1ms")

	filler := filepath.Join(h.base, "filler")
	fill(t, filler)
	// metald cannot record it, but the guest stands still.
	wait.NoError(t, "the guest is held", func() error {
		if _, err := r.guestPage(public(1), "/boot-id"); err == nil {
			return errors.New("it answers")
		}
		return nil
	})
	a := h.call(http.StatusServiceUnavailable, http.MethodPut, vm("web")+"/metadata", map[string]any{"metadata": map[string]string{"k": "v"}})
	h.kill()
	fill(t, filler)
	if err := os.Remove(filler); err != nil {
		t.Fatal(err)
	}
	h.start()
	h.settled("web")
	if got := r.bootID(public(1)); got != boot {
		t.Errorf("the guest booted: %s, before %s", got, boot)
	}
	// Its log is whole: lines are numbered, and each was synced before the next.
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
	h.secretless(a.text)
}

// fill makes the file take all that is left.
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

func TestAQEMUThatDiesAgainAndAgainComesBackLessAndLessOften(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost()
	h.call(http.StatusAccepted, http.MethodPut, vm("web"), h.spec(public(1)))
	h.settled("web")
	var waits []time.Duration
	failed := 0
	for range 4 {
		pid := h.onlyProcess()
		began := time.Now()
		if err := syscall.Kill(pid, syscall.SIGKILL); err != nil {
			t.Fatal(err)
		}
		h.until("web", "it is back", func(a *answer) bool {
			if a.word("observed", "state") == "failed" {
				failed++
				if a.word("observed", "error", "code") != "internal" {
					t.Errorf("killed, it is %s", a.text)
				}
				h.secretless(a.text)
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
		h.settled("web")
	}
	if failed == 0 {
		t.Error("it was never said to have failed")
	}
	// Each is at least the delay of that failure; the upper bounds are the machine's.
	for i, w := range waits {
		if least := time.Second << i; w < least-200*time.Millisecond {
			t.Errorf("death %d: back after %s, want at least %s", i+1, w, least)
		}
	}
	r.bootID(public(1))
}

func TestAGuestThatPowersItselfOffStaysOffUntilItIsToRun(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost()
	spec := h.spec(public(1))
	// User data runs once, so the next boot stays up.
	spec["user_data"] = "#!/bin/sh\npoweroff\n"
	h.call(http.StatusAccepted, http.MethodPut, vm("web"), spec)
	off := func(a *answer) bool {
		return a.word("observed", "state") == "stopped" && a.at("observed", "error") == nil
	}
	h.until("web", "it is off", off)
	h.kill()
	h.start()
	a := h.until("web", "it is off", off)
	if a.word("desired", "power") != "running" || a.number("desired", "generation") != 1 || len(h.processes()) > 0 {
		t.Errorf("off, with %v: %s", h.processes(), a.text)
	}
	a = h.call(http.StatusAccepted, http.MethodPut, vm("web")+"/power", map[string]any{"state": "running"})
	if a.number("desired", "generation") != 2 {
		t.Errorf("declared running again: %s", a.text)
	}
	h.settled("web")
	r.bootID(public(1))
}

// TestImagesThatLie: whatever a file is in truth, it is refused, that is said, and nothing of it stays.
func TestImagesThatLie(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost("--storage-reserve-mib=0", "--storage-mib=600")
	folder := t.TempDir()
	l := r.world.listen(t, net.JoinHostPort(world4, "0"))
	serve(t, l, http.FileServer(http.Dir(folder)))
	guest := guestFolder(t)
	whole, err := os.ReadFile(filepath.Join(guest, "rootfs.qcow2"))
	if err != nil {
		t.Fatal(err)
	}
	put := func(name string, data []byte) string {
		t.Helper()
		if err := os.WriteFile(filepath.Join(folder, name), data, 0o600); err != nil {
			t.Fatal(err)
		}
		sum := sha256.Sum256(data)
		return hex.EncodeToString(sum[:])
	}
	qcow2 := func(name string, arguments ...string) string {
		t.Helper()
		path := filepath.Join(folder, name)
		if out, err := exec.Command("qemu-img", append(append([]string{"create", "-q", "-u", "-f", "qcow2"}, arguments...), path, "64M")...).CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, out)
		}
		data, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		return put(name, data)
	}
	const wrong = "00000000000000000000000000000000000000000000000000000000000000ff"
	put("wrong", whole)
	put("page", []byte("<html>sign in</html>"))
	external := filepath.Join(folder, "external-data")
	for name, digest := range map[string]string{
		"wrong":     wrong,
		"truncated": put("truncated", whole[:len(whole)/2]),
		"shadow":    qcow2("shadow", "-b", "/etc/shadow", "-F", "raw"),
		"external":  qcow2("external", "-o", "data_file="+external),
		"bomb":      put("bomb", bomb(t)),
		"page":      r.images.digests["rootfs.qcow2"],
	} {
		spec := h.spec("")
		image, _ := spec["image"].(map[string]any)
		image["ref"] = name + "@1"
		image["rootfs"] = map[string]any{"url": fmt.Sprintf("http://%s/%s?signature=%s", l.Addr(), name, secretOf("signature")), "sha256": digest}
		h.call(http.StatusAccepted, http.MethodPut, vm(name), spec)
		a := h.until(name, "it is refused", func(a *answer) bool { return a.at("observed", "error") != nil })
		code, message := a.word("observed", "error", "code"), a.word("observed", "error", "message")
		want := "image_integrity_failed"
		if name == "bomb" {
			want = "insufficient_capacity" // it may be what it says, but not here
		}
		if code != want {
			t.Errorf("%s: %s: %s", name, code, message)
		}
		t.Logf("%s: %s", name, message)
		h.secretless(a.text)
		if strings.Contains(message, "/etc") || strings.Contains(message, external) {
			t.Errorf("%s: what the file names is told: %s", name, message)
		}
		if left, _ := filepath.Glob(filepath.Join(h.base, "images", "*")); len(left) > 0 {
			t.Errorf("%s: left over of the image: %v", name, left)
		}
		h.call(http.StatusAccepted, http.MethodDelete, vm(name), nil)
		h.gone(name)
	}
}

// bomb is a small file that is 4 GiB when it is unpacked.
func bomb(t *testing.T) []byte {
	t.Helper()
	var inner bytes.Buffer
	w, err := gzip.NewWriterLevel(&inner, gzip.BestSpeed)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := w.Write(bytes.Repeat([]byte("bomb"), 4<<20)); err != nil {
		t.Fatal(err)
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	// Members of a gzip file follow each other.
	return bytes.Repeat(inner.Bytes(), 256)
}
