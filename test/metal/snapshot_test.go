//go:build integration

package metal

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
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

	"freehold.dev/freehold/internal/metal/snapshot/s3/s3test"
	"freehold.dev/freehold/internal/testkit/wait"
)

// partBytes is the least that S3 takes.
const partBytes = 5 << 20

// bucket is the S3 server as the world sees it.
type bucket struct {
	*s3test.Server
	url string

	mu   sync.Mutex
	puts []string // object and number of each part that came, as often as it came
	hold map[string]*held
}

// held is a part that is kept from the server.
type held struct{ came, release chan struct{} }

// newBucket starts an S3 server that is reached in the world only.
func (r *region) newBucket() *bucket {
	r.t.Helper()
	b := &bucket{Server: s3test.New(r.t), hold: map[string]*held{}}
	to, err := url.Parse(b.URL)
	if err != nil {
		r.t.Fatal(err)
	}
	forward := &httputil.ReverseProxy{Rewrite: func(p *httputil.ProxyRequest) { p.SetURL(to) }}
	l := r.world.listen(r.t, net.JoinHostPort(world4, "0"))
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
				close(h.came)
				<-h.release
				return
			}
		}
		forward.ServeHTTP(w, q)
	}))
	return b
}

// holdPart keeps the first try of that part from the server, until it is released.
func (b *bucket) holdPart(object string, number int) *held {
	h := &held{make(chan struct{}), make(chan struct{})}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.hold["/snapshots/"+object+" "+strconv.Itoa(number)] = h
	return h
}

// tries of a part.
func (b *bucket) tries(object string, number int) (n int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, put := range b.puts {
		if put == "/snapshots/"+object+" "+strconv.Itoa(number) {
			n++
		}
	}
	return n
}

// urlOf is a signed URL of the object for hosts.
func (b *bucket) urlOf(object string) string {
	return b.url + strings.TrimPrefix(b.URLOf(object), b.URL)
}

// artifact as the API tells it.
type artifact struct {
	Name            string
	SizeBytes       int64 `json:"size_bytes"`
	StoredSizeBytes int64 `json:"stored_size_bytes"`
	SHA256          string
	Parts           []struct{ Number int }
	Progress        float64
}

func (a *answer) artifacts(t testing.TB) (all []artifact) {
	t.Helper()
	var s struct{ Artifacts []artifact }
	if err := json.Unmarshal([]byte(a.text), &s); err != nil {
		t.Fatal(err)
	}
	return s.Artifacts
}

// snapshotUntil waits until the snapshot is what f accepts.
func (h *host) snapshotUntil(path, what string, f func(*answer) bool) (last *answer) {
	h.t.Helper()
	wait.NoError(h.t, path+": "+what, func() error {
		a, err := h.try(http.MethodGet, path, nil)
		if err != nil {
			return err
		}
		if a.status != http.StatusOK || a.word("status") == "failed" || !f(a) {
			return fmt.Errorf("%d %s", a.status, a.text)
		}
		last = a
		return nil
	})
	return last
}

// upload is what is asked for to send all artifacts, each to an object of its name.
func (b *bucket) upload(artifacts []artifact) map[string]any {
	var list []any
	for _, a := range artifacts {
		u := b.Begin(a.Name, b.url, partBytes, int(a.StoredSizeBytes/partBytes)+1, time.Hour)
		var parts []any
		for _, p := range u.Parts {
			parts = append(parts, map[string]any{"number": p.Number, "url": p.URL})
		}
		list = append(list, map[string]any{
			"name": a.Name, "upload_id": u.UploadID, "part_size_bytes": u.PartSizeBytes, "parts": parts, "complete_url": u.CompleteURL,
		})
	}
	return map[string]any{"artifacts": list}
}

// logged is the number of the last line that the guest has synced.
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

// loggedBy are the numbers of the lines that a boot has written.
func loggedBy(page, boot string) (numbers []int) {
	for line := range strings.Lines(page) {
		if f := strings.Fields(line); len(f) == 3 && f[1] == boot {
			n, _ := strconv.Atoi(f[0])
			numbers = append(numbers, n)
		}
	}
	return numbers
}

func TestASnapshotOfARunningGuestBecomesAnotherVirtualMachine(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost()
	b := r.newBucket()
	address, other := public(1), public(2)
	h.call(http.StatusAccepted, http.MethodPut, vm("source"), h.spec(address))
	h.settled("source")
	boot := r.bootID(address)
	response, err := r.world.client().Post("http://"+address+"/log?interval=20ms", "", nil)
	if err != nil {
		t.Fatal(err)
	}
	response.Body.Close()
	synced := r.logged(address, 20)

	if a := h.call(http.StatusNotImplemented, http.MethodPost, vm("source")+"/snapshots", map[string]any{"memory": true}); a.word("error", "code") != "not_implemented" {
		t.Errorf("%s", a.text)
	}
	taken := h.call(http.StatusCreated, http.MethodPost, vm("source")+"/snapshots", nil)
	path := taken.header.Get("Location")
	if path != "/v1/snapshots/"+taken.word("id") || taken.word("virtual_machine_id") != "source" || taken.word("status") != "staged" {
		t.Errorf("Location %q of %s", path, taken.text)
	}
	r.logged(address, synced+20) // it has not been held up
	if got := r.bootID(address); got != boot {
		t.Errorf("the guest booted anew for the snapshot")
	}
	staged := h.snapshotUntil(path, "staged", func(a *answer) bool {
		return !slices.ContainsFunc(a.artifacts(t), func(a artifact) bool { return a.SHA256 == "" })
	}).artifacts(t)
	if names := []string{staged[0].Name, staged[1].Name, staged[2].Name}; !slices.Equal(names, []string{"rootfs", "kernel", "initrd"}) {
		t.Errorf("artifacts %v", names)
	}
	if staged[1].StoredSizeBytes < partBytes {
		t.Fatalf("the kernel is too small for an upload of several parts: %d", staged[1].StoredSizeBytes)
	}

	hold := b.holdPart("kernel", 2)
	asked := b.upload(staged)
	h.call(http.StatusAccepted, http.MethodPost, path+"/upload", asked)
	wait.Receive(t, "part 2 of the kernel arrives", hold.came)
	if a := h.call(http.StatusConflict, http.MethodDelete, path, nil); a.word("error", "code") != "conflict" {
		t.Errorf("%s", a.text)
	}
	if a := h.call(http.StatusConflict, http.MethodPost, path+"/upload", b.upload(staged)); a.word("error", "code") != "conflict" {
		t.Errorf("another upload meanwhile: %s", a.text)
	}
	half := h.call(http.StatusOK, http.MethodGet, path, nil)
	if p := half.artifacts(t)[1]; half.word("status") != "uploading" || len(p.Parts) != 1 || p.Progress <= 0 || p.Progress >= 1 {
		t.Errorf("in the middle: %s", half.text)
	}
	h.kill()
	close(hold.release)
	h.start()
	done := h.snapshotUntil(path, "sent", func(a *answer) bool { return a.word("status") == "completed" })
	if before, cut := b.tries("rootfs", 1)+b.tries("kernel", 1), b.tries("kernel", 2); before != 2 || cut != 2 {
		t.Errorf("two parts before the kill were sent %d times, the one that was cut off %d times", before, cut)
	}
	for _, a := range done.artifacts(t) {
		if a.Progress != 1 {
			t.Errorf("%+v", a)
		}
		whatIsStored(t, b.Object(a.Name), a)
	}
	for _, word := range []string{"X-Amz-Signature", b.url} {
		if strings.Contains(done.text, word) || strings.Contains(h.logs.String(), word) {
			t.Errorf("%q is told", word)
		}
	}

	spec := h.spec(other)
	image := map[string]any{"ref": "snapshot@1", "architecture": "amd64", "boot": "kernel", "cmdline": "", "cache_image": false}
	for _, a := range done.artifacts(t) {
		image[a.Name] = map[string]any{"url": b.urlOf(a.Name), "sha256": a.SHA256}
	}
	spec["image"] = image
	h.call(http.StatusAccepted, http.MethodPut, vm("copy"), spec)
	h.settled("copy")
	if r.bootID(other) == boot {
		t.Error("the copy is the source")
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
		t.Errorf("the source booted anew")
	}

	h.call(http.StatusNoContent, http.MethodDelete, path, nil)
	h.call(http.StatusNotFound, http.MethodGet, path, nil)
	h.call(http.StatusNotFound, http.MethodDelete, path, nil)
	h.call(http.StatusNotFound, http.MethodPost, path+"/upload", asked)
}

// whatIsStored is what the snapshot says of it.
func whatIsStored(t *testing.T, stored []byte, a artifact) {
	t.Helper()
	if int64(len(stored)) != a.StoredSizeBytes {
		t.Errorf("%s: %d bytes are stored, %d were told", a.Name, len(stored), a.StoredSizeBytes)
	}
	plain, err := zstd.NewReader(bytes.NewReader(stored))
	if err != nil {
		t.Fatal(err)
	}
	defer plain.Close()
	sum := sha256.New()
	n, err := io.Copy(sum, plain)
	if got := hex.EncodeToString(sum.Sum(nil)); err != nil || n != a.SizeBytes || got != a.SHA256 {
		t.Errorf("%s: %d bytes with the digest %s, %v; told were %d and %s", a.Name, n, got, err, a.SizeBytes, a.SHA256)
	}
}
