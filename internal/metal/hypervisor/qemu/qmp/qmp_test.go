package qmp

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

// monitor fakes a QMP server with one client at a time. The reply function returns the response
// fields other than the ID.
func monitor(t *testing.T, reply func(command string, send func(string)) string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "qmp.sock")
	l, err := net.Listen("unix", path)
	if err != nil {
		t.Fatal(err)
	}
	var running sync.WaitGroup
	running.Go(func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			send := func(text string) { fmt.Fprintf(conn, "%s\r\n", text) }
			send(`{"QMP": {"version": {}, "capabilities": ["oob"]}}`)
			for decoder := json.NewDecoder(conn); ; {
				var command struct {
					Execute string `json:"execute"`
					ID      uint64 `json:"id"`
				}
				if decoder.Decode(&command) != nil {
					break
				}
				body := `"return": {}`
				if command.Execute != "qmp_capabilities" {
					body = reply(command.Execute, send)
				}
				if body != "" {
					send(fmt.Sprintf(`{%s, "id": %d}`, body, command.ID))
				}
			}
			conn.Close()
		}
	})
	t.Cleanup(func() {
		l.Close()
		running.Wait()
	})
	return path
}

func dial(t *testing.T, path string, events func(string)) *Client {
	t.Helper()
	c, err := Dial(t.Context(), path, os.Getpid(), wait.Timeout, events)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.Close)
	return c
}

func TestRepliesErrorsAndEvents(t *testing.T) {
	path := monitor(t, func(command string, send func(string)) string {
		switch command {
		case "query-status":
			// Overflow any buffer with events before replying.
			for range 10000 {
				send(`{"event": "STOP", "data": {"n": 1}, "timestamp": {}}`)
			}
			return `"return": {"status": "paused"}`
		}
		return `"error": {"class": "GenericError", "desc": "command failed"}`
	})
	events := 0
	c := dial(t, path, func(name string) {
		if name != "STOP" {
			t.Errorf("event = %q, want STOP", name)
		}
		events++
	})
	var status struct{ Status string }
	if err := c.Execute(t.Context(), "query-status", nil, &status); err != nil || status.Status != "paused" || events != 10000 {
		t.Fatalf("%+v after %d events: %v", status, events, err)
	}
	var qmpErr *Error
	if err := c.Execute(t.Context(), "cont", map[string]any{"a": 1}, nil); !errors.As(err, &qmpErr) || qmpErr.Class != "GenericError" || err.Error() != "cont: command failed" {
		t.Fatalf("%v", err)
	}
}

func TestConcurrentCommands(t *testing.T) {
	path := monitor(t, func(command string, _ func(string)) string { return fmt.Sprintf(`"return": %q`, command) })
	c := dial(t, path, func(string) {})
	var all sync.WaitGroup
	for i := range 20 {
		all.Go(func() {
			var got string
			want := fmt.Sprintf("command-%d", i)
			if err := c.Execute(t.Context(), want, nil, &got); err != nil || got != want {
				t.Errorf("reply to %s = %s, %v", want, got, err)
			}
		})
	}
	all.Wait()
}

func TestUnresponsiveMonitor(t *testing.T) {
	path := monitor(t, func(command string, _ func(string)) string {
		if command == "hang" {
			return ""
		}
		return `"return": {}`
	})
	bubble.Test(t, func(t *testing.T) {
		ours, theirs := net.Pipe()
		defer ours.Close()
		go func() { _, _ = io.Copy(io.Discard, theirs) }()
		c := &Client{conn: ours, timeout: time.Second, pending: map[uint64]chan message{}}
		if err := c.Execute(t.Context(), "hang", nil, nil); !errors.Is(err, ErrUnresponsive) {
			t.Fatalf("%v", err)
		}
		if err := c.write("stop", nil, 2, nil); err != nil {
			t.Fatalf("write after a timeout: %v", err)
		}
	})
	c := dial(t, path, func(string) {})
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := c.Execute(ctx, "hang", nil, nil); !errors.Is(err, context.Canceled) {
		t.Fatalf("%v", err)
	}
	// The server does not greet a second client while the first is connected.
	if _, err := Dial(t.Context(), path, os.Getpid(), 100*time.Millisecond, func(string) {}); !errors.Is(err, ErrUnresponsive) {
		t.Fatalf("a second client: %v", err)
	}
	c.Close()
	if err := c.Execute(t.Context(), "stop", nil, nil); !errors.Is(err, ErrClosed) {
		t.Fatalf("closed: %v", err)
	}
	dial(t, path, func(string) {})
}

func TestDialVerifiesPeer(t *testing.T) {
	path := monitor(t, func(string, func(string)) string { return `"return": {}` })
	if _, err := Dial(t.Context(), path, os.Getpid()+1, wait.Timeout, func(string) {}); !errors.Is(err, ErrWrongPeer) {
		t.Fatalf("%v", err)
	}
	if _, err := Dial(t.Context(), path+".none", os.Getpid(), wait.Timeout, func(string) {}); err == nil {
		t.Fatal("Dial succeeded without a socket")
	}
}

func TestInvalidMessageClosesConnection(t *testing.T) {
	for name, text := range map[string]string{
		"no JSON": "hello", "too long": `{"event": "` + strings.Repeat("A", maxMessageBytes) + `"}`,
	} {
		t.Run(name, func(t *testing.T) {
			path := monitor(t, func(_ string, send func(string)) string {
				send(text)
				return ""
			})
			c := dial(t, path, func(string) {})
			if err := c.Execute(t.Context(), "query-status", nil, nil); !errors.Is(err, ErrClosed) {
				t.Fatalf("%v", err)
			}
			<-c.Done()
		})
	}
}

func FuzzMessages(f *testing.F) {
	for _, seed := range []string{
		`{"return": {}, "id": 1}`, `{"error": {"class": "GenericError", "desc": "no"}, "id": 1}`, `{"event": "STOP"}`, `{"QMP": {}}`,
		`{"id": 1}`, `{"id": 18446744073709551615}`, `{"return": null, "error": null, "id": 1}`, `[]`, "\x00",
	} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		ours, theirs := net.Pipe()
		c := &Client{conn: ours, timeout: wait.Timeout, events: func(string) {}, done: make(chan struct{}), pending: map[uint64]chan message{1: make(chan message, 1)}}
		go c.read(make(chan struct{}))
		// The write fails if the client has already disconnected.
		_, _ = theirs.Write([]byte(text + "\n"))
		theirs.Close()
		<-c.Done()
	})
}
