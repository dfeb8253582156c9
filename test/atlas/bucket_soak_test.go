//go:build integration && soak

package atlas

import (
	"io/fs"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/s3test"
	"freehold.dev/freehold/internal/testkit/wait"
)

// bucket is versitygw on a file system of its own, behind a proxy that can hold up requests.
type bucket struct {
	disk tmpfs
	gate atomic.Pointer[gate]
}

type gate struct {
	method   string
	requests atomic.Int64
	open     chan struct{}
}

// startBucket starts a bucket, and makes it the blob store of the test's sandbox.
func startBucket(t *testing.T) *bucket {
	b := &bucket{disk: mountTmpfs(t, t.TempDir())}
	s3 := s3test.NewIn(t, string(b.disk))
	target, err := url.Parse(s3.URL)
	pathtest.Must(t, err)
	forward := httputil.NewSingleHostReverseProxy(target)
	forward.ErrorHandler = func(w http.ResponseWriter, _ *http.Request, _ error) { w.WriteHeader(http.StatusBadGateway) }
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		g := b.gate.Load()
		if g != nil && r.Method == g.method && strings.Contains(r.URL.Path, "/data/") && g.requests.Add(1) > 1 {
			select {
			case <-g.open:
			case <-t.Context().Done():
			}
		}
		forward.ServeHTTP(w, r)
	}))
	t.Cleanup(proxy.Close)
	credentials := filepath.Join(t.TempDir(), "credentials")
	pathtest.Must(t, os.WriteFile(credentials, []byte(s3test.AccessKey+":"+s3test.SecretKey), 0o600))
	t.Setenv("FREEHOLD_S3_URL", strings.Replace(s3.BucketURL(), s3.URL, proxy.URL, 1))
	t.Setenv("FREEHOLD_S3_CREDS", credentials)
	return b
}

// interrupt runs a command, and calls fault while the server waits for its second request of backup data.
func (b *bucket) interrupt(s sandbox, method, command string, fault func(sandbox)) {
	s.Helper()
	g := &gate{method: method, open: make(chan struct{})}
	b.gate.Store(g)
	defer close(g.open)
	s.freehold("%s", command)
	wait.Until(s, "a "+method+" is held up", func() (int64, bool) { return g.requests.Load(), g.requests.Load() > 1 })
	fault(s)
}

// objects returns the sizes of the files of all backups, by path.
func (b *bucket) objects() map[string]int64 {
	sizes := map[string]int64{}
	filepath.WalkDir(filepath.Join(string(b.disk), "data"), func(path string, _ fs.DirEntry, _ error) error {
		if info, err := os.Stat(path); err == nil && !info.IsDir() && strings.Contains(path, "/vm-backups/") {
			sizes[path] = info.Size()
		}
		return nil
	})
	return sizes
}
