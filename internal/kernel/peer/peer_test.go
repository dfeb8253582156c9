package peer

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"

	"freehold.dev/freehold/internal/kernel/lease"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// election is decided by the test.
type election struct {
	mu      sync.Mutex
	address string
	err     error
	deposed context.Context
	depose  context.CancelFunc
	asked   int
}

func (e *election) Leader() (lease.Holder, context.Context, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.asked++
	return lease.Holder{Name: "l", Address: e.address}, e.deposed, e.err
}

func (e *election) elect(address string, err error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.depose != nil {
		e.depose()
	}
	e.address, e.err, e.asked = address, err, 0
	e.deposed, e.depose = context.WithCancel(context.Background())
}

func (e *election) awaitRetry(t *testing.T) {
	wait.Until(t, "a retry", func() (int, bool) {
		e.mu.Lock()
		defer e.mu.Unlock()
		return e.asked, e.asked > 1
	})
}

func network(t *testing.T, secret byte, e Election) *Network {
	n, err := New(bytes.Repeat([]byte{secret}, 32), e)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { n.Close() })
	return n
}

func startLeader(t *testing.T, h http.HandlerFunc) (address string) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	n, done := network(t, 1, nil), make(chan error)
	go func() { done <- n.Serve(t.Context(), l, h, rest.ServeOptions{}) }()
	t.Cleanup(func() { <-done })
	return l.Addr().String()
}

func echo(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	fmt.Fprint(w, r.Host, " ", rest.ClientAddr(r), " ", rest.IsHTTPS(r), " ", string(body))
}

// send sends a request to a follower in the background, and returns its status and body.
func send(t *testing.T, e Election, method, url, body string) <-chan string {
	api := rest.New(http.NewServeMux(), rest.Config{Logger: slog.New(slog.DiscardHandler), Leader: network(t, 1, e)})
	api.Handle(rest.Operation{Method: method, Path: "/x", ID: "x", Access: rest.Public}, http.NotFoundHandler())
	follower := apitest.Client{T: t, Handler: api.Handler()}
	forged := []string{"X-Forwarded-For", "203.0.113.9", "X-Forwarded-Proto", "https"}
	result := make(chan string, 1)
	go func() {
		// Do would set a deadline, and hide a follower that waits forever.
		resp, err := follower.TryOpen(t.Context(), method, url, body, forged...)
		if err != nil {
			result <- err.Error()
			return
		}
		text, _ := io.ReadAll(resp.Body)
		result <- fmt.Sprintf("%d %s", resp.StatusCode, text)
	}()
	return result
}

func want(t *testing.T, result <-chan string, parts ...string) {
	t.Helper()
	got := wait.Receive(t, "the response", result)
	for _, part := range parts {
		if !strings.Contains(got, part) {
			t.Errorf("got %q, want %q", got, part)
		}
	}
}

func TestLeaderSeesClient(t *testing.T) {
	var e election
	e.elect(startLeader(t, echo), nil)
	want(t, send(t, &e, "POST", "http://api.example/x", "a"), "200 api.example 192.0.2.1 false a")
	want(t, send(t, &e, "POST", "https://api.example/x", "b"), "200 api.example 192.0.2.1 true b")
}

func TestWriteWaitsForLeader(t *testing.T) {
	var e election
	e.elect("", lease.ErrNoLeader)
	result := send(t, &e, "POST", "/x", "intact")
	e.awaitRetry(t)
	e.elect("127.0.0.1:1", nil)
	e.awaitRetry(t)
	e.elect(startLeader(t, echo), nil)
	want(t, result, "200 ", "intact")

	for _, cause := range []error{store.ErrUnavailable, io.EOF} {
		e.elect("", fmt.Errorf("dial db.internal: %w", cause))
		if got := wait.Receive(t, "the response", send(t, &e, "POST", "/x", "")); !strings.HasPrefix(got, "503 ") || strings.Contains(got, "db.internal") {
			t.Errorf("got %q, want 503 without the address", got)
		}
	}
}

func TestOnlyReadsAreRepeated(t *testing.T) {
	for method, response := range map[string][]string{"GET": {"200 example.com"}, "POST": {"503 ", "may have taken effect"}} {
		var e election
		received := make(chan struct{})
		e.elect(startLeader(t, func(_ http.ResponseWriter, r *http.Request) {
			close(received)
			<-r.Context().Done()
		}), nil)
		result := send(t, &e, method, "/x", "")
		wait.Receive(t, "the hung leader has the request", received)
		e.elect(startLeader(t, echo), nil)
		want(t, result, response...)
	}
}

func TestOtherSecretIsRejected(t *testing.T) {
	address := startLeader(t, func(http.ResponseWriter, *http.Request) { t.Error("a stranger was served") })
	suspicious, reckless := network(t, 2, nil), network(t, 2, nil)
	reckless.tls.InsecureSkipVerify = true
	for _, n := range []*Network{suspicious, reckless} {
		if _, _, err := n.send(t.Context(), httptest.NewRequest("GET", "/", nil), address); err == nil {
			t.Error("the request succeeded")
		}
	}
}

func TestAdvertise(t *testing.T) {
	bound := &net.TCPAddr{IP: net.IPv4(10, 0, 0, 1), Port: 7}
	for configured, want := range map[string]string{
		"": "10.0.0.1:7", "a.example": "a.example:7", "a.example:8": "a.example:8", ":8": "10.0.0.1:8",
		"fd00::1": "[fd00::1]:7", "[fd00::1]": "[fd00::1]:7", "[fd00::1]:8": "[fd00::1]:8",
		"0.0.0.0": "", "https://a.example": "", "https://a.example:8": "", "a.example:http": "",
	} {
		if got, err := Advertise(configured, bound); got != want || (err != nil) != (want == "") {
			t.Errorf("Advertise(%q) = %q, %v; want %q", configured, got, err, want)
		}
	}
}
