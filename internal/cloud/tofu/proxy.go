package tofu

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/subtle"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v7"

	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/rest"
)

// MaxStateBytes is the maximum size of an encrypted state.
const MaxStateBytes = 64 << 20

// proxy is the loopback state backend for one run. It serves reads from memory, spools each write
// to disk before acknowledging it, and forwards the spool whenever the server is reachable.
type proxy struct {
	dir      Dir
	request  *Request
	password string
	url      string
	server   *http.Server
	served   chan struct{}

	mu       sync.Mutex
	current  []byte
	holder   json.RawMessage // lock info, while tofu holds the lock
	pending  []string        // paths of unsent states, oldest first
	rejected error           // stops forwarding; the server recovers the rest after the run
	wake     chan struct{}
}

func newProxy(ctx context.Context, dir Dir, req *Request) (*proxy, error) {
	l, err := (&net.ListenConfig{}).Listen(ctx, "tcp", "127.0.0.1:0")
	if err != nil {
		return nil, fmt.Errorf("listen for tofu: %w", err)
	}
	p := &proxy{
		dir: dir, request: req, password: rand.Text(), url: "http://" + l.Addr().String() + "/state",
		served: make(chan struct{}), current: req.State, wake: make(chan struct{}, 1),
	}
	p.server = rest.NewServer(p, rest.ServeOptions{})
	go func() {
		defer close(p.served)
		_ = p.server.Serve(l)
	}()
	return p, nil
}

func (p *proxy) close() {
	_ = p.server.Close()
	<-p.served
}

func (p *proxy) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if _, password, ok := r.BasicAuth(); !ok || subtle.ConstantTimeCompare([]byte(password), []byte(p.password)) != 1 {
		http.Error(w, "unknown credential", http.StatusUnauthorized)
		return
	}
	rest.ChargeTo(r.Context(), "tofu")
	switch {
	case r.URL.Path == "/state" && r.Method == http.MethodGet:
		p.get(w)
	case r.URL.Path == "/state" && r.Method == http.MethodPost:
		p.post(w, r)
	case r.URL.Path == "/state/lock" && r.Method == "LOCK":
		p.lock(w, r)
	case r.URL.Path == "/state/lock" && r.Method == "UNLOCK":
		p.unlock()
	default:
		http.Error(w, "unsupported request", http.StatusMethodNotAllowed)
	}
}

func (p *proxy) get(w http.ResponseWriter) {
	p.mu.Lock()
	body := p.current
	p.mu.Unlock()
	if len(body) == 0 {
		http.Error(w, "no state", http.StatusNotFound)
		return
	}
	w.Header().Set("Content-MD5", ContentMD5(body))
	_, _ = w.Write(body)
}

func (p *proxy) post(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, MaxStateBytes))
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	if sum := r.Header.Get("Content-MD5"); sum != "" && sum != ContentMD5(body) {
		http.Error(w, "body does not match Content-MD5", http.StatusBadRequest)
		return
	}
	env, err := ReadEnvelope(body)
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	path := filepath.Join(p.dir.spool(p.request.Run), fmt.Sprintf("%012d.tfstate", env.Serial))
	if err := atomicfile.Write(path, body, 0o600); err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	p.mu.Lock()
	p.current = body
	if !slices.Contains(p.pending, path) {
		p.pending = append(p.pending, path)
	}
	p.mu.Unlock()
	p.notify()
	w.WriteHeader(http.StatusOK)
}

func (p *proxy) lock(w http.ResponseWriter, r *http.Request) {
	info, err := io.ReadAll(http.MaxBytesReader(w, r.Body, 64<<10))
	if err != nil || !json.Valid(info) {
		http.Error(w, "lock info must be valid JSON", http.StatusBadRequest)
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.holder != nil {
		w.WriteHeader(http.StatusLocked)
		_, _ = w.Write(p.holder)
		return
	}
	p.holder = info
}

// unlock releases the state lock regardless of its holder, which may have been killed.
func (p *proxy) unlock() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.holder = nil
}

func (p *proxy) notify() {
	select {
	case p.wake <- struct{}{}:
	default:
	}
}

const forwardRetry = 500 * time.Millisecond

// forward sends spooled states until ctx is done. It lets an upload in progress finish.
func (p *proxy) forward(ctx context.Context) {
	for {
		var retry <-chan time.Time
		if p.deliver(context.WithoutCancel(ctx)) != nil {
			retry = time.After(forwardRetry)
		}
		select {
		case <-ctx.Done():
			return
		case <-p.wake:
		case <-retry:
		}
	}
}

// deliver sends the spooled states, oldest first, and stops at the first error.
func (p *proxy) deliver(ctx context.Context) error {
	for {
		p.mu.Lock()
		if len(p.pending) == 0 || p.rejected != nil {
			defer p.mu.Unlock()
			return nil
		}
		path := p.pending[0]
		p.mu.Unlock()

		body, err := os.ReadFile(path)
		if err != nil {
			return fmt.Errorf("read spooled state: %w", err)
		}
		if err := p.send(ctx, body); err != nil {
			if errors.Is(err, errRejected) {
				p.mu.Lock()
				p.rejected = err
				p.mu.Unlock()
			}
			return err
		}
		p.mu.Lock()
		p.pending = p.pending[1:]
		again := slices.Contains(p.pending, path)
		p.mu.Unlock()
		if !again {
			_ = os.Remove(path)
		}
	}
}

// uploaded reports whether the server has every state. It returns an error if it never will.
func (p *proxy) uploaded() (bool, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.pending) == 0, p.rejected
}

// errRejected is a permanent upload failure.
var errRejected = errors.New("the server rejected the state")

func (p *proxy) send(ctx context.Context, body []byte) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	base, err := os.ReadFile(p.dir.backendURL())
	if err != nil {
		return fmt.Errorf("look up the state backend: %w", err)
	}
	u := fmt.Sprintf("%s/api/v1/tenants/%s/state?ID=%s",
		strings.TrimSpace(string(base)), url.PathEscape(p.request.Tenant), url.QueryEscape(p.request.Run))
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, u, bytes.NewReader(body))
	if err != nil {
		return fmt.Errorf("upload state: %w", err)
	}
	req.Header.Set("Content-Type", "application/json")
	req.Header.Set("Content-MD5", ContentMD5(body))
	req.SetBasicAuth(p.request.Run, p.request.Credential)
	resp, err := (&http.Client{Transport: direct}).Do(req)
	if err != nil {
		return fmt.Errorf("upload state: %w", err)
	}
	defer resp.Body.Close() //nolint:errcheck // read-only
	_, _ = io.Copy(io.Discard, io.LimitReader(resp.Body, 64<<10))
	switch {
	case resp.StatusCode/100 == 2:
		return nil
	case resp.StatusCode/100 == 4 && resp.StatusCode != http.StatusTooManyRequests && resp.StatusCode != http.StatusRequestTimeout:
		return fmt.Errorf("%w: %s", errRejected, resp.Status)
	}
	return fmt.Errorf("upload state: %s", resp.Status)
}

// direct ignores proxy settings, because the server listens on loopback.
var direct = &http.Transport{DisableKeepAlives: true}

// flush retries the remaining uploads until timeout. The server recovers any that fail from disk.
func (p *proxy) flush(ctx context.Context, timeout time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	deliver := func() (struct{}, error) { return struct{}{}, p.deliver(ctx) }
	_, _ = backoff.Retry(ctx, deliver, backoff.WithBackOff(backoff.NewConstantBackOff(forwardRetry/5)))
}
