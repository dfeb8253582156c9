//go:build integration

package metal

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/s3test"
	"freehold.dev/freehold/internal/testkit/wait"
)

// partBytes is the minimum part size of S3.
const partBytes = 5 << 20

// bucket is an S3 server behind a proxy on the external network.
type bucket struct {
	*s3test.Server
	url string

	mu   sync.Mutex
	puts []string // object and part number of each request
	hold map[string]*heldPart
}

// heldPart is a part upload that the proxy blocks.
type heldPart struct{ arrived, release chan struct{} }

func (r *region) newBucket() *bucket {
	r.t.Helper()
	b := &bucket{Server: s3test.New(r.t), hold: map[string]*heldPart{}}
	to, err := url.Parse(b.URL)
	if err != nil {
		r.t.Fatal(err)
	}
	forward := &httputil.ReverseProxy{Rewrite: func(p *httputil.ProxyRequest) { p.SetURL(to) }}
	l := r.outside.listen(r.t, net.JoinHostPort(outside4, "0"))
	b.url = "http://" + l.Addr().String()
	serve(r.t, l, http.HandlerFunc(func(w http.ResponseWriter, q *http.Request) {
		if q.Method == http.MethodPut {
			name := q.URL.Path + " " + q.URL.Query().Get("partNumber")
			b.mu.Lock()
			b.puts = append(b.puts, name)
			h := b.hold[name]
			delete(b.hold, name)
			b.mu.Unlock()
			if h != nil {
				close(h.arrived)
				<-h.release
				return
			}
		}
		forward.ServeHTTP(w, q)
	}))
	return b
}

// holdPart blocks the first upload of a part until it is released, and then drops it.
func (b *bucket) holdPart(object string, number int) *heldPart {
	h := &heldPart{make(chan struct{}), make(chan struct{})}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.hold["/snapshots/"+object+" "+strconv.Itoa(number)] = h
	return h
}

// attempts returns how many times a part was uploaded.
func (b *bucket) attempts(object string, number int) (n int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, put := range b.puts {
		if put == "/snapshots/"+object+" "+strconv.Itoa(number) {
			n++
		}
	}
	return n
}

// urlOf returns a presigned URL that hosts can reach.
func (b *bucket) urlOf(object string) string {
	return b.url + strings.TrimPrefix(b.URLOf(object), b.URL)
}

// snapshotUntil waits until the snapshot satisfies cond and has not failed.
func (h *host) snapshotUntil(id, what string, cond func(*metalv1.Snapshot) bool) (last *metalv1.Snapshot) {
	h.t.Helper()
	wait.NoError(h.t, id+": "+what, func() (err error) {
		last, err = h.atlas().GetSnapshot(h.t.Context(), id)
		if err == nil && (last.Status == metalv1.SnapshotFailed || !cond(last)) {
			return errors.New(toJSON(last))
		}
		return err
	})
	return last
}

// upload returns a request that uploads each artifact to an object of the same name.
func (b *bucket) upload(artifacts []metalv1.Artifact) (upload metalv1.SnapshotUpload) {
	for _, a := range artifacts {
		u := b.Begin(a.Name, b.url, partBytes, int(a.StoredSizeBytes/partBytes)+1, time.Hour)
		u.Name = a.Name
		upload.Artifacts = append(upload.Artifacts, u)
	}
	return upload
}

// logged waits until the guest has synced atLeast log lines, and returns the last line number.
func (r *region) logged(address string, atLeast int) int {
	r.t.Helper()
	var last int
	wait.NoError(r.t, "the guest's log grows", func() error {
		page, err := r.guestPage(address, "/log")
		if err != nil {
			return err
		}
		var log struct{ Last int }
		if err := json.Unmarshal([]byte(page), &log); err != nil {
			return err
		}
		if last = log.Last; last < atLeast {
			return fmt.Errorf("%s", page)
		}
		return nil
	})
	return last
}

// loggedBy returns the line numbers written during one boot.
func loggedBy(page, boot string) (numbers []int) {
	for line := range strings.Lines(page) {
		if f := strings.Fields(line); len(f) == 3 && f[1] == boot {
			n, _ := strconv.Atoi(f[0])
			numbers = append(numbers, n)
		}
	}
	return numbers
}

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
