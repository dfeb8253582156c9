package library_test

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestConcurrentUsersShareFetch(t *testing.T) {
	fx := newFixture(t)
	disk, kernel, initrd := random(3*mib), random(100), gzipped(t, random(50))
	fx.server.files = map[string][]byte{"/disk": disk, "/kernel": kernel, "/initrd": initrd}
	spec := fx.image("debian@1", "/disk", disk)
	spec.Boot, spec.Kernel, spec.Initrd = metalv1.BootKernel, fx.source("/kernel", kernel), fx.source("/initrd", initrd)
	fx.server.hold = make(chan struct{}) // Only users who ask during the fetch are woken.
	for i := range 20 {
		if _, err := fx.lib.Ensure(t.Context(), spec, fmt.Sprint("vm-", i)); err != nil && !errors.Is(err, image.ErrFetching) {
			t.Fatal(err)
		}
	}
	close(fx.server.hold)
	files, err := fx.ensure(spec, "vm-0")
	if err != nil {
		t.Fatal(err)
	}
	if n := len(fx.server.received()); n != 3 {
		t.Errorf("server received %d requests", n)
	}
	if files.Format != image.Raw || files.VirtualBytes != 3*mib {
		t.Errorf("found %+v", files)
	}
	fx.wantContent(files.RootFS, disk)
	fx.wantContent(files.Kernel, kernel)
	fx.wantContent(files.Initrd, initrd)
	out, err := exec.CommandContext(t.Context(), "stat", "-c", "%a", files.RootFS, files.Kernel, filepath.Dir(files.RootFS)).Output()
	if err != nil || string(out) != "440\n440\n750\n" {
		t.Errorf("the files are %s %v", out, err)
	}
	entries, _ := os.ReadDir(filepath.Dir(files.RootFS))
	if len(entries) != 4 {
		t.Errorf("directory has %v", entries)
	}
	for i := range 20 {
		for fx.wakeCount(fmt.Sprint("vm-", i)) == 0 {
			wait.Receive(t, fmt.Sprintf("vm-%d is woken", i), fx.wake)
		}
	}
	used := fx.pool.Used()
	fx.open()
	if again, err := fx.lib.Ensure(t.Context(), spec, "vm-0"); err != nil || again != files {
		t.Errorf("after a restart: %+v, %v", again, err)
	}
	if fx.pool.Used() != used || used < 3*mib {
		t.Errorf("%d bytes are reserved, and %d after a restart", used, fx.pool.Used())
	}
}

func (fx *fixture) wakeCount(user string) int {
	fx.mu.Lock()
	defer fx.mu.Unlock()
	return fx.woken[user]
}

func TestKernelIsDecompressed(t *testing.T) {
	fx := newFixture(t)
	disk, kernel, initrd := random(1000), random(2000), gzipped(t, random(500))
	fx.server.files = map[string][]byte{"/d": disk, "/k": zstded(t, kernel), "/i": zstded(t, initrd)}
	spec := fx.image("snapshot", "/d", disk)
	spec.Boot, spec.Kernel, spec.Initrd = metalv1.BootKernel, fx.source("/k", kernel), fx.source("/i", initrd)
	files, err := fx.ensure(spec, "vm")
	if err != nil {
		t.Fatal(err)
	}
	fx.wantContent(files.Kernel, kernel)
	fx.wantContent(files.Initrd, initrd)
}

func TestDownloadResumesAfterDisconnect(t *testing.T) {
	for _, noTag := range []bool{false, true} {
		fx := newFixture(t)
		disk := random(2*mib + 77)
		fx.server.files["/disk"] = disk
		fx.server.cut, fx.server.noTag = 500_000, noTag
		files, err := fx.ensure(fx.image("debian", "/disk", disk), "vm")
		if err != nil {
			t.Fatal(err)
		}
		fx.wantContent(files.RootFS, disk)
		if n := len(fx.server.received()); n != 5 {
			t.Errorf("server received %d requests", n)
		}
	}
}

func TestDownloadResumesAfterRestart(t *testing.T) {
	fx := newFixture(t)
	spec, disk := fx.downloadHalf(t)
	fx.open()
	if fx.lib.Fetching("debian") {
		t.Error("download resumed before the image was requested")
	}
	close(fx.server.hold)
	files, err := fx.ensure(spec, "vm")
	if err != nil {
		t.Fatal(err)
	}
	fx.wantContent(files.RootFS, disk)
	received := fx.server.received()
	if r := received[len(received)-1]; len(received) != 2 || r.Header.Get("Range") != "bytes=1048576-" || r.Header.Get("If-Range") == "" {
		t.Errorf("%d requests, the last with %v", len(received), r.Header)
	}
}

// untilDownloaded waits until the only partial download has at least n bytes.
func (fx *fixture) untilDownloaded(n int64) {
	fx.t.Helper()
	wait.Until(fx.t, "the download progresses", func() ([]string, bool) {
		parts, _ := filepath.Glob(filepath.Join(fx.dir, ".fetch-*", "rootfs.part"))
		if len(parts) != 1 {
			return parts, false
		}
		info, err := os.Stat(parts[0])
		return parts, err == nil && info.Size() >= n
	})
}

// After a power loss, a partial download can have the right length but the wrong contents.
func TestCorruptPartialDownload(t *testing.T) {
	fx := newFixture(t)
	spec, disk := fx.downloadHalf(t)
	fx.lib.Close()
	parts, err := filepath.Glob(filepath.Join(fx.dir, ".fetch-*", "rootfs.part"))
	if err != nil || len(parts) != 1 {
		t.Fatal(parts, err)
	}
	if err := os.WriteFile(parts[0], make([]byte, mib), 0o600); err != nil {
		t.Fatal(err)
	}
	fx.open()
	close(fx.server.hold)
	files, err := fx.ensure(spec, "vm")
	if err != nil {
		t.Fatal(err)
	}
	fx.wantContent(files.RootFS, disk)
}

func TestFileChangesDuringDownload(t *testing.T) {
	fx := newFixture(t)
	before, disk := random(mib), random(2*mib)
	fx.server.files["/disk"] = before
	fx.server.hold = make(chan struct{})
	if _, err := fx.lib.Ensure(t.Context(), fx.image("debian", "/disk", disk), "vm"); !errors.Is(err, image.ErrFetching) {
		t.Fatal(err)
	}
	fx.untilDownloaded(1)
	fx.open()
	fx.server.set(func() { fx.server.files["/disk"] = disk })
	close(fx.server.hold)
	files, err := fx.ensure(fx.image("debian", "/disk", disk), "vm")
	if err != nil {
		t.Fatal(err)
	}
	fx.wantContent(files.RootFS, disk)
}

func TestStallTimeout(t *testing.T) {
	fx := newFixture(t)
	fx.config.StallTimeout = 100 * time.Millisecond
	fx.open()
	disk := random(mib)
	fx.server.files["/disk"] = disk
	fx.server.hold = make(chan struct{})
	defer close(fx.server.hold)
	_, err := fx.ensure(fx.image("debian", "/disk", disk), "vm")
	// On a busy machine, the header timeout can fire first.
	if !errors.Is(err, image.ErrUnavailable) || !strings.Contains(err.Error(), "stalled") && !strings.Contains(err.Error(), "timed out") {
		t.Errorf("Ensure: %v", err)
	}
}

func TestFetchTimeout(t *testing.T) {
	fx := newFixture(t)
	fx.config.FetchTimeout, fx.config.Parallel = 20*time.Millisecond, 1
	fx.open()
	disk := random(mib)
	fx.server.files["/disk"] = disk
	fx.server.hold = make(chan struct{})
	defer close(fx.server.hold)
	for _, ref := range []string{"a", "b"} { // one downloads while the other is queued
		if _, err := fx.lib.Ensure(t.Context(), fx.image(ref, "/disk", disk), ref); !errors.Is(err, image.ErrFetching) {
			t.Fatal(err)
		}
	}
	for _, ref := range []string{"a", "b"} {
		if _, err := fx.ensure(fx.image(ref, "/disk", disk), ref); !errors.Is(err, image.ErrUnavailable) || !strings.Contains(err.Error(), "timed out after 20ms") {
			t.Errorf("%s: %v", ref, err)
		}
	}
}

func TestServerErrors(t *testing.T) {
	for status, received := range map[int]int{403: 1, 404: 1, 500: 3, 503: 3, 429: 3} {
		fx := newFixture(t)
		fx.server.status = status
		_, err := fx.ensure(fx.image("debian", "/disk", nil), "vm")
		if !errors.Is(err, image.ErrUnavailable) || !strings.Contains(err.Error(), strconv.Itoa(status)) || len(fx.server.received()) != received {
			t.Errorf("%d: %v after %d requests", status, err, len(fx.server.received()))
		}
	}
	fx := newFixture(t)
	spec := fx.image("debian", "/disk", nil)
	fx.server.Close()
	if _, err := fx.ensure(spec, "vm"); !errors.Is(err, image.ErrUnavailable) || !strings.Contains(err.Error(), "connection refused") {
		t.Errorf("closed server: %v", err)
	}
}

func TestFailureBackoff(t *testing.T) {
	fx := newFixture(t)
	disk := random(mib)
	fx.server.files["/good"], fx.server.files["/bad"] = disk, random(100)
	bad := fx.image("debian", "/bad", disk)
	if _, err := fx.ensure(bad, "vm"); !errors.Is(err, image.ErrIntegrity) {
		t.Fatal(err)
	}
	for range 5 {
		if _, err := fx.lib.Ensure(t.Context(), bad, "vm"); !errors.Is(err, image.ErrIntegrity) {
			t.Fatal(err)
		}
	}
	if n := len(fx.server.received()); n != 1 {
		t.Errorf("a bad image was fetched %d times", n)
	}
	fx.advance(2 * time.Hour)
	if _, err := fx.lib.Ensure(t.Context(), bad, "vm"); !errors.Is(err, image.ErrFetching) {
		t.Errorf("after the backoff: %v", err)
	}
	if _, err := fx.ensure(bad, "vm"); !errors.Is(err, image.ErrIntegrity) {
		t.Error(err)
	}
	if _, err := fx.ensure(fx.image("debian", "/good", disk), "vm"); err != nil {
		t.Errorf("from another URL: %v", err)
	}
}

func TestFailedRefCanBeReused(t *testing.T) {
	fx := newFixture(t)
	disk := random(mib)
	fx.server.files["/disk"] = disk
	if _, err := fx.ensure(fx.image("debian", "/disk", []byte("typo")), "vm-1"); !errors.Is(err, image.ErrIntegrity) {
		t.Fatal(err)
	}
	if _, err := fx.ensure(fx.image("debian", "/disk", disk), "vm-2"); err != nil {
		t.Fatal(err)
	}
	if _, err := fx.ensure(fx.image("debian", "/disk", []byte("typo")), "vm-1"); !errors.Is(err, image.ErrConflict) {
		t.Errorf("original spec: %v", err)
	}
}

func TestRefConflict(t *testing.T) {
	fx := newFixture(t)
	disk, other := random(mib), random(100)
	fx.server.files = map[string][]byte{"/disk": disk, "/other": other}
	fx.server.hold = make(chan struct{})
	if _, err := fx.lib.Ensure(t.Context(), fx.image("debian", "/disk", disk), "vm-1"); !errors.Is(err, image.ErrFetching) {
		t.Fatal(err)
	}
	if _, err := fx.lib.Ensure(t.Context(), fx.image("debian", "/other", other), "vm-2"); !errors.Is(err, image.ErrConflict) {
		t.Errorf("while it is fetched: %v", err)
	}
	close(fx.server.hold)
	if _, err := fx.ensure(fx.image("debian", "/disk", disk), "vm-1"); err != nil {
		t.Fatal(err)
	}
	if err := fx.lib.Check(fx.image("debian", "/other", other)); !errors.Is(err, image.ErrConflict) {
		t.Errorf("Check: %v", err)
	}
	if err := fx.lib.Sync(t.Context(), []metalv1.ImageSpec{fx.image("debian", "/other", other)}); !errors.Is(err, image.ErrConflict) {
		t.Errorf("Sync: %v", err)
	}
	withKernel := fx.image("debian", "/disk", disk)
	withKernel.Kernel = fx.source("/other", other)
	if err := fx.lib.Check(withKernel); !errors.Is(err, image.ErrConflict) {
		t.Errorf("with a kernel: %v", err)
	}
	fx.open()
	if _, err := fx.lib.Ensure(t.Context(), fx.image("debian", "/other", other), "vm-2"); !errors.Is(err, image.ErrConflict) {
		t.Errorf("after a restart: %v", err)
	}
}

func TestWrongContentLength(t *testing.T) {
	fx := newFixture(t)
	disk := random(mib)
	fx.server.files["/disk"] = disk
	fx.server.set(func() { fx.server.claim = 1000 })
	if _, err := fx.ensure(fx.image("more", "/disk", disk), "vm"); !errors.Is(err, image.ErrUnavailable) || !strings.Contains(err.Error(), "inconsistent range") {
		t.Errorf("overstated length: %v", err)
	}
	if n := len(fx.server.received()); n > 10 {
		t.Errorf("server received %d requests", n)
	}
	fx.lib.Release(t.Context(), "vm")
	fx.wantEmpty()
	fx.server.set(func() { fx.server.claim = -1000 })
	fx.wantRejected(fx.image("less", "/disk", disk), "SHA-256")
	fx.server.set(func() { fx.server.claim = 1 << 40 })
	fx.wantRejected(fx.image("much-more", "/disk", disk), "limit of 8 MiB")
}

func TestImageExceedsCapacity(t *testing.T) {
	fx := newFixture(t)
	fx.totalMiB = 4
	for name, b := range map[string][]byte{"plain": random(5 * mib), "zipped": zstded(t, append(random(3*mib), random(3*mib)...))} {
		fx.server.set(func() { fx.server.files["/disk"] = b })
		if _, err := fx.ensure(fx.image(name, "/disk", b), "vm"); !errors.Is(err, vm.ErrInsufficientCapacity) {
			t.Errorf("%s: %v", name, err)
		}
		fx.wantEmpty()
		fx.lib.Release(t.Context(), "vm")
	}
}

// A snapshot can be as large as any disk. The server only declares the size, and sends much less.
func TestLargeImageNeedsLargeDiskAndCapacity(t *testing.T) {
	const sizeMiB = metalv1.MaxDiskMiB
	for name, c := range map[string]struct {
		diskMiB, totalMiB int64
		want              error
	}{
		"small disk":      {1024, 2 * sizeMiB, image.ErrIntegrity},
		"download starts": {sizeMiB, 2 * sizeMiB, image.ErrUnavailable},
		"no space":        {sizeMiB, sizeMiB / 2, vm.ErrInsufficientCapacity},
	} {
		t.Run(name, func(t *testing.T) {
			fx := newFixture(t)
			fx.totalMiB = c.totalMiB
			fx.config.MaxBytes = 0
			fx.config.LargestDiskMiB = largestDisk(c.diskMiB)
			fx.open()
			disk := random(mib)
			fx.server.files["/disk"] = disk
			fx.server.set(func() { fx.server.claim = sizeMiB * mib })
			if _, err := fx.ensure(fx.image("snapshot", "/disk", disk), "vm"); !errors.Is(err, c.want) {
				t.Errorf("got %v, want %v", err, c.want)
			}
		})
	}
}

func TestDiskSizeLimitsDecompression(t *testing.T) {
	disk := append(random(mib), make([]byte, mib+mib/4)...)
	for diskMiB, want := range map[int64]error{1: image.ErrIntegrity, 2: nil} {
		fx := newFixture(t)
		fx.config.MaxBytes = mib
		fx.config.LargestDiskMiB = largestDisk(diskMiB)
		fx.open()
		fx.server.files["/disk"] = gzipped(t, disk)
		if _, err := fx.ensure(fx.image("snapshot", "/disk", disk), "vm"); !errors.Is(err, want) {
			t.Errorf("disk of %d MiB: got %v, want %v", diskMiB, err, want)
		}
	}
}

func TestReleaseCancelsFetch(t *testing.T) {
	fx := newFixture(t)
	disk := random(mib)
	fx.server.files["/disk"] = disk
	fx.server.hold = make(chan struct{})
	defer close(fx.server.hold)
	if _, err := fx.lib.Ensure(t.Context(), fx.image("debian", "/disk", disk), "vm"); !errors.Is(err, image.ErrFetching) {
		t.Fatal(err)
	}
	if err := fx.lib.Release(t.Context(), "vm"); err != nil {
		t.Fatal(err)
	}
	wait.Until(t, "the fetch is canceled and its files are removed", func() (string, bool) {
		fetching := fx.lib.Fetching("debian")
		entries, _ := os.ReadDir(fx.dir)
		return fmt.Sprintf("fetching: %t, files: %v", fetching, entries), !fetching && len(entries) == 0
	})
	fx.wantEmpty()
}

func TestDownloadUsesRenewedURL(t *testing.T) {
	fx := newFixture(t)
	disk := random(mib)
	fx.server.files["/disk"] = disk
	fx.server.status = 403
	spec := fx.image("debian", "/disk", disk)
	if _, err := fx.ensure(spec, "vm"); !errors.Is(err, image.ErrUnavailable) {
		t.Fatal(err)
	}
	fx.server.set(func() { fx.server.status = 0 })
	renewed := fx.image("debian", "/disk", disk)
	renewed.RootFS.URL += "&expires=later"
	if _, err := fx.ensure(renewed, "vm"); err != nil {
		t.Fatal(err)
	}
}

func TestDownloadRefusesMetadataAddress(t *testing.T) {
	fx := newFixture(t)
	spec := fx.image("debian", "/disk", random(1000))
	spec.RootFS.URL = "http://169.254.169.254/disk?signature=secret"
	_, err := fx.ensure(spec, "vm")
	if !errors.Is(err, image.ErrUnavailable) || !strings.Contains(err.Error(), "not allowed") || strings.Contains(err.Error(), "secret") {
		t.Errorf("got %v, want a refusal without the URL", err)
	}
}

func TestPrune(t *testing.T) {
	fx := newFixture(t)
	for _, name := range []string{"a", "b", "c", "d", "e"} {
		disk := append(random(1000), name...)
		fx.server.set(func() { fx.server.files["/"+name] = disk })
		spec := fx.image(name, "/"+name, disk)
		spec.CacheImage = name == "b"
		if name == "d" {
			if err := fx.lib.Sync(t.Context(), []metalv1.ImageSpec{spec}); err != nil {
				t.Fatal(err)
			}
			wait.Until(t, "the prefetch finishes", func() (string, bool) { return name, !fx.lib.Fetching(name) })
			continue
		}
		if _, err := fx.ensure(spec, "vm-"+name); err != nil {
			t.Fatal(err)
		}
	}
	for _, name := range []string{"a", "b", "e"} {
		if err := fx.lib.Release(t.Context(), "vm-"+name); err != nil {
			t.Fatal(err)
		}
	}
	fx.inUse = []string{"e"} // a VM that has not pinned its image since the restart
	left := func() string {
		entries, err := os.ReadDir(fx.dir)
		if err != nil {
			t.Fatal(err)
		}
		names := ""
		for _, name := range []string{"a", "b", "c", "d", "e"} {
			for _, e := range entries {
				if e.Name() == digest([]byte(name)) {
					names += name
				}
			}
		}
		if len(names) != len(entries) {
			t.Errorf("directory has %v", entries)
		}
		return names
	}
	prune := func(want string) {
		t.Helper()
		if err := fx.lib.Prune(t.Context()); err != nil {
			t.Fatal(err)
		}
		if got := left(); got != want {
			t.Errorf("remaining images = %s, want %s", got, want)
		}
	}
	fx.advance(23 * time.Hour)
	prune("abcde")
	fx.advance(2 * time.Hour)
	prune("bcde")
	if err := fx.lib.Sync(t.Context(), nil); err != nil {
		t.Fatal(err)
	}
	prune("bcde")
	fx.advance(25 * time.Hour)
	prune("bce")
	fx.open()
	fx.inUse = []string{"c", "e"}
	prune("bce") // c is not pinned yet, but its VM has a record
	fx.inUse = []string{"c"}
	prune("bc")
	if _, err := fx.ensure(fx.image("b", "/b", append(random(1000), "b"...)), "vm-b"); err != nil {
		t.Fatal(err)
	}
	fx.lib.Release(t.Context(), "vm-b")
	fx.advance(25 * time.Hour)
	prune("c")
}

func TestEnsureAfterClose(t *testing.T) {
	fx := newFixture(t)
	fx.lib.Close()
	if _, err := fx.lib.Ensure(t.Context(), fx.image("debian", "/disk", nil), "vm"); !errors.Is(err, image.ErrShuttingDown) {
		t.Errorf("Ensure: %v", err)
	}
}

func TestRedirectOmitsReferer(t *testing.T) {
	fx := newFixture(t)
	disk := random(1000)
	fx.server.files["/disk"] = disk
	prefix := httptest.NewServer(http.RedirectHandler(fx.server.URL+"/disk", http.StatusFound))
	defer prefix.Close()
	spec := fx.image("debian", "/disk", disk)
	spec.RootFS.URL = prefix.URL + "/?signature=secret"
	if _, err := fx.ensure(spec, "vm"); err != nil {
		t.Fatal(err)
	}
	if r := fx.server.received()[0]; r.Header.Get("Referer") != "" {
		t.Errorf("redirect leaked Referer %s", r.Header.Get("Referer"))
	}
}

// downloadHalf starts a download, which stalls halfway until fx.server.hold is closed.
func (fx *fixture) downloadHalf(t *testing.T) (metalv1.ImageSpec, []byte) {
	t.Helper()
	disk := random(2 * mib)
	fx.server.files["/disk"] = disk
	fx.server.hold = make(chan struct{})
	spec := fx.image("debian", "/disk", disk)
	if _, err := fx.lib.Ensure(t.Context(), spec, "vm"); !errors.Is(err, image.ErrFetching) {
		t.Fatal(err)
	}
	fx.untilDownloaded(mib)
	return spec, disk
}
