package rest

import (
	"context"
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/memnet"
)

// limited is the fixture API behind [NewServer], in virtual time.
type limited struct {
	t       *testing.T
	url     string
	client  *http.Client
	network memnet.Network
	// running counts the requests that the server is handling, and waiting those in a handler that
	// waits for its context.
	running, waiting atomic.Int64
	// overload delays requests before they reach the limiter, as a lack of CPU time would.
	overload sync.WaitGroup
}

const limitedAddress = "127.0.0.1:80"

func overBothProtocols(t *testing.T, test func(*testing.T, *limited)) {
	for _, protocol := range []string{"HTTP1", "HTTP2"} {
		t.Run(protocol, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) { test(t, startLimited(t, protocol == "HTTP2")) })
		})
	}
}

func startLimited(t *testing.T, http2 bool) *limited {
	s := &limited{t: t, url: "http://" + limitedAddress}
	api, mux := newFixture(t, nil, nil)
	block := func(ctx context.Context) (*struct{}, error) {
		s.waiting.Add(1)
		defer s.waiting.Add(-1)
		<-ctx.Done()
		return nil, ctx.Err()
	}
	Register(api, Operation{Method: "POST", Path: "/api/v1/login", ID: "login", Access: Public},
		func(context.Context, *struct{ Body widget }) (*struct{}, error) { return nil, nil })
	Register(api, Operation{Method: "POST", Path: "/api/v1/block", ID: "block", Access: View},
		func(ctx context.Context, _ *struct{}) (*struct{}, error) { return block(ctx) })
	Register(api, Operation{Method: "POST", Path: "/api/v1/slow-login", ID: "slow-login", Access: Public},
		func(ctx context.Context, _ *struct{}) (*struct{}, error) { return block(ctx) })
	Register(api, Operation{Method: "PUT", Path: "/api/v1/block", ID: "block-body", Access: View},
		func(ctx context.Context, _ *struct{ RawBody []byte }) (*struct{}, error) { return block(ctx) })
	Register(api, Operation{Method: "GET", Path: "/api/v1/block", ID: "block-list", Access: View},
		func(ctx context.Context, _ *ListInput) (*struct{}, error) { return block(ctx) })
	Register(api, Operation{Method: "GET", Path: "/api/v1/large", ID: "large", Access: View},
		func(context.Context, *struct{}) (*struct{ Body []byte }, error) {
			return &struct{ Body []byte }{make([]byte, callerMemory/8)}, nil
		})
	Register(api, Operation{Method: "GET", Path: "/api/v1/events", ID: "events", Access: View},
		func(context.Context, *struct{ WatchInput }) (*Stream, error) {
			return WatchStream(Watch{Next: newFeed().next}), nil
		})
	Register(api, Operation{Method: "GET", Path: "/api/v1/busy", ID: "busy", Access: View},
		func(context.Context, *struct{ WatchInput }) (*Stream, error) {
			frames := Frames{Events: [][]byte{make([]byte, streamChunk/4)}}
			return WatchStream(Watch{
				Next:  func(context.Context) (Frames, error) { return frames, nil },
				Ready: func() (Frames, bool, error) { return frames, true, nil },
			}), nil
		})

	server := NewServer(mux, ServeOptions{})
	limits := server.Handler
	server.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s.running.Add(1)
		defer s.running.Add(-1)
		s.overload.Wait()
		limits.ServeHTTP(w, r)
	})
	transport := &http.Transport{
		DialContext: s.network.Dial, TLSClientConfig: &tls.Config{InsecureSkipVerify: true},
		ForceAttemptHTTP2: http2, HTTP2: &http.HTTP2Config{MaxReceiveBufferPerStream: 64 << 10},
	}
	s.client = &http.Client{Transport: transport}
	l, err := s.network.Listen("tcp", limitedAddress)
	if err != nil {
		t.Fatal(err)
	}
	if http2 {
		s.url, l = "https://"+limitedAddress, newTLSListener(l, selfSignedConfig(t))
	}
	go server.Serve(l)
	t.Cleanup(func() {
		server.Close()
		transport.CloseIdleConnections()
		elapse(time.Second) // net/http lingers before it closes a connection with an unread body
	})
	return s
}

// start sends a request and waits until the server is idle. The channel receives the status code,
// or 0 for a transport error. The response body is never read.
func (s *limited) start(ctx context.Context, method, path, as string, body io.Reader) <-chan int {
	req, err := http.NewRequestWithContext(ctx, method, s.url+path, body)
	if err != nil {
		s.t.Fatal(err)
	}
	if as != "" {
		req.Header.Set("Authorization", "Bearer "+as)
	}
	status := make(chan int, 1)
	go func() {
		defer close(status)
		if res, err := s.client.Do(req); err == nil {
			status <- res.StatusCode
		}
	}()
	synctest.Wait()
	return status
}

func (s *limited) want(status int, method, path, as, body string) {
	s.t.Helper()
	if got := <-s.start(s.t.Context(), method, path, as, strings.NewReader(body)); got != status {
		s.t.Errorf("%s %s as %q returned %d, want %d", method, path, as, got, status)
	}
}

// stalledBody returns a body that sends one byte and then nothing until the test ends.
func stalledBody(t *testing.T) io.Reader {
	r, w := io.Pipe()
	context.AfterFunc(t.Context(), func() { w.CloseWithError(context.Canceled) })
	return struct {
		io.Reader
		io.Closer
	}{io.MultiReader(strings.NewReader("{"), r), r}
}

func elapse(d time.Duration) {
	<-time.After(d)
	synctest.Wait()
}

func TestStalledBodiesTimeOut(t *testing.T) {
	overBothProtocols(t, func(t *testing.T, s *limited) {
		for _, c := range []struct {
			method, path, as string
			want             int
		}{
			{"POST", "/api/v1/login", "", 408},
			{"POST", "/api/v1/widgets", "edit", 408},
			{"POST", "/api/v1/widgets", "", 401},
			{"POST", "/api/v1/block", "view", 408},
			{"POST", "/api/v1/missing", "", 404},
		} {
			status := s.start(t.Context(), c.method, c.path, c.as, stalledBody(t))
			elapse(ReadTimeout + time.Second)
			if len(status) == 0 || <-status != c.want || s.running.Load() != 0 {
				t.Errorf("%s %s as %q did not end with %d", c.method, c.path, c.as, c.want)
			}
		}
	})
}

func TestHandlersTimeOutButStreamsContinue(t *testing.T) {
	overBothProtocols(t, func(t *testing.T, s *limited) {
		watch := s.start(t.Context(), "GET", "/api/v1/events", "view", nil)
		status := s.start(t.Context(), "POST", "/api/v1/block", "view", strings.NewReader("{}"))
		elapse(handlerTimeout - time.Second)
		if n := s.waiting.Load(); n != 1 {
			t.Fatalf("%d handlers are running before the timeout", n)
		}
		elapse(5 * time.Minute)
		if got := <-status; got != 503 || <-watch != 200 || s.running.Load() != 1 {
			t.Errorf("status %d, with %d requests running; want 503, with only the watch", got, s.running.Load())
		}
	})
}

func TestWorkStopsWhenClientLeaves(t *testing.T) {
	overBothProtocols(t, func(t *testing.T, s *limited) {
		ctx, cancel := context.WithCancel(t.Context())
		s.start(ctx, "POST", "/api/v1/block", "view", strings.NewReader("an ignored body"))
		for range concurrentLists + 1 {
			s.start(ctx, "GET", "/api/v1/block", "view", nil)
		}
		cancel()
		synctest.Wait()
		if n := s.running.Load(); n != 0 {
			t.Errorf("%d requests are still running", n)
		}
	})
}

func TestExpensiveRequestsQueuePerCaller(t *testing.T) {
	overBothProtocols(t, func(t *testing.T, s *limited) {
		for range 4 {
			s.start(t.Context(), "GET", "/api/v1/events", "edit", nil)
			s.start(t.Context(), "GET", "/api/v1/block", "edit", nil)
			s.start(t.Context(), "PUT", "/api/v1/block", "edit", strings.NewReader(strings.Repeat("x", concurrentBodyBytes/3)))
		}
		if n := s.waiting.Load(); n != concurrentLists+3 {
			t.Errorf("%d handlers are running, want %d lists and 3 large bodies", n, concurrentLists)
		}
		start := time.Now()
		s.want(201, "POST", "/api/v1/widgets", "edit", `{"name":"small"}`)
		s.want(200, "GET", "/api/v1/widgets", "view", "")
		if waited := time.Since(start); waited > 0 {
			t.Errorf("other requests waited for %s", waited)
		}
	})
}

func TestAnonymousFloodEvictsItself(t *testing.T) {
	overBothProtocols(t, func(t *testing.T, s *limited) {
		s.start(t.Context(), "POST", "/api/v1/block", "view", nil)
		s.start(t.Context(), "POST", "/api/v1/slow-login", "", strings.NewReader("{}"))
		const limit = anonymousMemory / requestMemory
		for range limit + 50 {
			s.start(t.Context(), "POST", "/api/v1/login", "", stalledBody(t))
		}
		if n := s.running.Load(); n > limit+2 || s.waiting.Load() != 2 {
			t.Errorf("%d requests are running, %d of them in handlers", n, s.waiting.Load())
		}
		s.want(204, "POST", "/api/v1/login", "", "{}")
	})
}

func TestIdleConnectionsAreEvicted(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := startLimited(t, false)
		s.start(t.Context(), "POST", "/api/v1/block", "view", nil)
		var closed atomic.Int64
		for range anonymousConnections + 10 {
			conn, err := s.network.Dial(t.Context(), "tcp", limitedAddress)
			if err != nil {
				t.Fatal(err)
			}
			go func(conn net.Conn) {
				io.Copy(io.Discard, conn)
				closed.Add(1)
			}(conn)
		}
		synctest.Wait()
		if closed.Load() != 10 || s.waiting.Load() != 1 {
			t.Errorf("%d connections were closed, and %d authenticated requests remain", closed.Load(), s.waiting.Load())
		}
		s.want(204, "POST", "/api/v1/login", "", "{}")
	})
}

func TestConnectionsBetweenRequestsAreLimited(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := startLimited(t, false)
		// open counts connections that have served a request and then received half of another.
		open := func(n int, header string) *atomic.Int64 {
			var count atomic.Int64
			for range n {
				conn, err := s.network.Dial(t.Context(), "tcp", limitedAddress)
				if err != nil {
					t.Fatal(err)
				}
				count.Add(1)
				go func() {
					io.WriteString(conn, "GET /api/v1/widgets HTTP/1.1\r\nHost: x\r\n"+header+"\r\nG")
					io.Copy(io.Discard, conn)
					count.Add(-1)
				}()
				synctest.Wait()
			}
			return &count
		}
		const limit = callerConnections / idleWeight
		anonymous, authenticated := open(1, ""), open(limit+10, "Authorization: Bearer view\r\n")
		elapse(anonymousIdleTimeout + time.Second)
		if anonymous.Load() != 0 || authenticated.Load() != limit {
			t.Errorf("%d anonymous and %d authenticated connections are open", anonymous.Load(), authenticated.Load())
		}
	})
}

func TestCallerMemoryIsLimited(t *testing.T) {
	overBothProtocols(t, func(t *testing.T, s *limited) {
		other := s.start(t.Context(), "POST", "/api/v1/block", "edit", nil)
		// Each eviction races with its handler, so evict enough requests to see both orders.
		var oldest []<-chan int
		for range 20 {
			oldest = append(oldest, s.start(t.Context(), "POST", "/api/v1/block", "view", nil))
		}
		for range 12 {
			s.start(t.Context(), "GET", "/api/v1/large", "view", nil)
		}
		elapse(time.Second)
		for i, status := range oldest {
			if got := <-status; got != 429 {
				t.Errorf("evicted request %d returned %d, want 429", i, got)
			}
		}
		if n := s.running.Load(); n > 8 || len(other) > 0 {
			t.Errorf("%d requests are running; another caller's has ended: %v", n, len(other) > 0)
		}
		s.want(200, "GET", "/api/v1/widgets", "view", "")
	})
}

func TestLaggingWatchesAreNotEvicted(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := startLimited(t, false)
		const watches = callerMemory / requestMemory / 2
		for range watches {
			s.start(t.Context(), "GET", "/api/v1/busy", "view", nil)
		}
		elapse(defaultWriteTimeout - time.Second)
		if n := s.running.Load(); n != watches {
			t.Errorf("%d of %d watches are running before the write timeout", n, watches)
		}
		elapse(2 * time.Second)
		if n := s.running.Load(); n != 0 {
			t.Errorf("%d watches are running after the write timeout", n)
		}
	})
}

func TestWideJSONIsRejected(t *testing.T) {
	_, mux := newFixture(t, nil, nil)
	body := `{"spec":{"patches":[{}` + strings.Repeat(",{}", maxItems) + `]}}`
	if f := failure(t, do(t, mux, call{method: "POST", path: "/api/v1/widgets", as: "edit", body: body})); !strings.Contains(f.Message, "spec.patches: must have at most") {
		t.Error(f.Message)
	}
}
