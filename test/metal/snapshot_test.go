//go:build integration

package metal

import (
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"time"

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
