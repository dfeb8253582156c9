//go:build integration && soak

//soak:part vm-scenarios

package metal

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/klauspost/compress/zstd"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestSnapshotAndRestore(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost()
	b := r.newBucket()
	address, other := public(1), public(2)
	h.create("source", h.spec(address))
	h.waitConverged("source")
	boot := r.bootID(address)
	r.guestAPI(address).Do(http.MethodPost, "/log?interval=20ms", nil)
	synced := r.logged(address, 20)

	if a := h.call(http.StatusNotImplemented, http.MethodPost, vmPath("source")+"/snapshots", map[string]any{"memory": true}); a.Text("error.code") != "not_implemented" {
		t.Errorf("%s", a.Body)
	}
	taken := h.call(http.StatusCreated, http.MethodPost, vmPath("source")+"/snapshots", nil)
	path := taken.Header.Get("Location")
	if path != "/v1/snapshots/"+taken.Text("id") || taken.Text("virtual_machine_id") != "source" || taken.Text("status") != "staged" {
		t.Errorf("Location %q of %s", path, taken.Body)
	}
	r.logged(address, synced+20) // the guest keeps running
	if got := r.bootID(address); got != boot {
		t.Errorf("the guest rebooted for the snapshot")
	}
	id := taken.Text("id")
	staged := h.snapshotUntil(id, "staged", func(s *metalv1.Snapshot) bool {
		return !slices.ContainsFunc(s.Artifacts, func(a metalv1.Artifact) bool { return a.SHA256 == "" })
	}).Artifacts
	if names := []string{staged[0].Name, staged[1].Name, staged[2].Name}; !slices.Equal(names, []string{"rootfs", "kernel", "initrd"}) {
		t.Errorf("artifacts %v", names)
	}
	if staged[1].StoredSizeBytes < partBytes {
		t.Fatalf("the kernel is too small for an upload of several parts: %d", staged[1].StoredSizeBytes)
	}

	hold := b.holdPart("kernel", 2)
	upload := b.upload(staged)
	h.call(http.StatusAccepted, http.MethodPost, path+"/upload", upload)
	wait.Receive(t, "part 2 of the kernel arrives", hold.arrived)
	if a := h.call(http.StatusConflict, http.MethodDelete, path, nil); a.Text("error.code") != "conflict" {
		t.Errorf("%s", a.Body)
	}
	if a := h.call(http.StatusConflict, http.MethodPost, path+"/upload", b.upload(staged)); a.Text("error.code") != "conflict" {
		t.Errorf("concurrent upload: %s", a.Body)
	}
	half, err := h.atlas().GetSnapshot(t.Context(), id)
	if err != nil {
		t.Fatal(err)
	}
	if p := half.Artifacts[1]; half.Status != metalv1.SnapshotUploading || len(p.Parts) != 1 || p.Progress <= 0 || p.Progress >= 1 {
		t.Errorf("snapshot during the upload: %s", toJSON(half))
	}
	h.kill()
	close(hold.release)
	h.start()
	done := h.snapshotUntil(id, "uploaded", func(s *metalv1.Snapshot) bool { return s.Status == metalv1.SnapshotCompleted })
	if before, cut := b.attempts("rootfs", 1)+b.attempts("kernel", 1), b.attempts("kernel", 2); before != 2 || cut != 2 {
		t.Errorf("got %d requests for the two finished parts and %d for the interrupted one, want 2 and 2", before, cut)
	}
	for _, a := range done.Artifacts {
		if a.Progress != 1 {
			t.Errorf("%+v", a)
		}
		checkObject(t, b.Object(a.Name), a)
	}
	for _, word := range []string{"X-Amz-Signature", b.url} {
		if strings.Contains(toJSON(done), word) || strings.Contains(h.logs.String(), word) {
			t.Errorf("leaked %q", word)
		}
	}

	spec := h.spec(other)
	source := func(i int) *metalv1.ImageSource {
		return &metalv1.ImageSource{URL: b.urlOf(done.Artifacts[i].Name), SHA256: done.Artifacts[i].SHA256}
	}
	spec.Image.Ref = "snapshot@1"
	spec.Image.RootFS, spec.Image.Kernel, spec.Image.Initrd = source(0), source(1), source(2)
	h.create("copy", spec)
	h.waitConverged("copy")
	if r.bootID(other) == boot {
		t.Error("the copy has the boot ID of its source")
	}
	lines := loggedBy(r.page(other, "/log/lines"), boot)
	for i, n := range lines {
		if n != i+1 {
			t.Fatalf("line %d of the copy's log is %d", i+1, n)
		}
	}
	if len(lines) < synced {
		t.Errorf("the copy has %d lines of its source, which had synced %d before the snapshot", len(lines), synced)
	}
	if got := r.bootID(address); got != boot {
		t.Errorf("the source rebooted")
	}

	h.call(http.StatusNoContent, http.MethodDelete, path, nil)
	h.call(http.StatusNotFound, http.MethodGet, path, nil)
	h.call(http.StatusNotFound, http.MethodDelete, path, nil)
	h.call(http.StatusNotFound, http.MethodPost, path+"/upload", upload)
}

// checkObject compares an uploaded object with its artifact.
func checkObject(t *testing.T, stored []byte, a metalv1.Artifact) {
	t.Helper()
	if int64(len(stored)) != a.StoredSizeBytes {
		t.Errorf("%s: stored size = %d, want %d", a.Name, len(stored), a.StoredSizeBytes)
	}
	plain, err := zstd.NewReader(bytes.NewReader(stored))
	if err != nil {
		t.Fatal(err)
	}
	defer plain.Close()
	sum := sha256.New()
	n, err := io.Copy(sum, plain)
	if got := hex.EncodeToString(sum.Sum(nil)); err != nil || n != a.SizeBytes || got != a.SHA256 {
		t.Errorf("%s: got %d bytes with digest %s, %v; want %d and %s", a.Name, n, got, err, a.SizeBytes, a.SHA256)
	}
}
