//go:build integration

package snapshot_test

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"freehold.dev/freehold/internal/metal/outbound"
)

// proxy injects faults between the daemon and the S3 server.
type proxy struct {
	*httptest.Server

	mu  sync.Mutex
	put map[string]int // requests per rootfs part number
	// intercept returns true if it handled the request. after runs once the server has responded.
	intercept      func(http.ResponseWriter, *http.Request) bool
	after          func(*http.Request)
	modifyResponse func(*http.Response) error
}

func newProxy(t testing.TB, to string) *proxy {
	target, err := url.Parse(to)
	if err != nil {
		t.Fatal(err)
	}
	p := &proxy{put: map[string]int{}}
	forward := &httputil.ReverseProxy{
		Rewrite:   func(r *httputil.ProxyRequest) { r.SetURL(target) },
		Transport: outbound.UploadTransport(3 * time.Minute), // passes on early error responses
		ErrorLog:  slog.NewLogLogger(slog.DiscardHandler, slog.LevelError),
		ModifyResponse: func(r *http.Response) error {
			p.mu.Lock()
			defer p.mu.Unlock()
			if p.modifyResponse != nil {
				return p.modifyResponse(r)
			}
			return nil
		},
	}
	p.Server = httptest.NewServer(http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		p.mu.Lock()
		if number := r.URL.Query().Get("partNumber"); r.Method == http.MethodPut && strings.HasSuffix(r.URL.Path, "/rootfs") {
			p.put[number]++
		}
		intercept, after := p.intercept, p.after
		p.mu.Unlock()
		if intercept != nil && intercept(rw, r) {
			return
		}
		forward.ServeHTTP(rw, r)
		if after != nil {
			after(r)
		}
	}))
	t.Cleanup(p.Close)
	return p
}

func (p *proxy) set(f func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	f()
}

func (p *proxy) sent(number int) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.put[strconv.Itoa(number)]
}
