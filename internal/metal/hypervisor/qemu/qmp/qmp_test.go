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

// monitor serves one client at a time, as QEMU does. Answer is what it says to a command, without the id.
func monitor(t *testing.T, answer func(command string, say func(string)) string) string {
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
			say := func(text string) { fmt.Fprintf(conn, "%s\r\n", text) }
			say(`{"QMP": {"version": {}, "capabilities": ["oob"]}}`)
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
					body = answer(command.Execute, say)
				}
				if body != "" {
					say(fmt.Sprintf(`{%s, "id": %d}`, body, command.ID))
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

func dial(t *testing.T, path string, events func(Event)) *Client {
	t.Helper()
	c, err := Dial(t.Context(), path, os.Getpid(), wait.Timeout, events)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.Close)
	return c
}

func TestAnswersErrorsAndEventsAreToldApart(t *testing.T) {
	path := monitor(t, func(command string, say func(string)) string {
		switch command {
		case "query-status":
			// More events than any buffer holds, before the answer.
			for range 10000 {
				say(`{"event": "STOP", "data": {"n": 1}, "timestamp": {}}`)
			}
			return `"return": {"status": "paused"}`
		}
		return `"error": {"class": "GenericError", "desc": "it does not like it"}`
	})
	events := 0
	c := dial(t, path, func(e Event) {
		if e.Name != "STOP" || string(e.Data) != `{"n": 1}` {
			t.Errorf("event %+v", e)
		}
		events++
	})
	var status struct{ Status string }
	if err := c.Execute(t.Context(), "query-status", nil, &status); err != nil || status.Status != "paused" || events != 10000 {
		t.Fatalf("%+v after %d events: %v", status, events, err)
	}
	var refused *Error
	if err := c.Execute(t.Context(), "cont", map[string]any{"a": 1}, nil); !errors.As(err, &refused) || refused.Class != "GenericError" || err.Error() != "cont: it does not like it" {
		t.Fatalf("%v", err)
	}
}

func TestCommandsOfManyGoEachToItsOwn(t *testing.T) {
	path := monitor(t, func(command string, _ func(string)) string { return fmt.Sprintf(`"return": %q`, command) })
	c := dial(t, path, func(Event) {})
	var all sync.WaitGroup
	for i := range 20 {
		all.Go(func() {
			var got string
			want := fmt.Sprintf("command-%d", i)
			if err := c.Execute(t.Context(), want, nil, &got); err != nil || got != want {
				t.Errorf("%s was answered %s: %v", want, got, err)
			}
		})
	}
	all.Wait()
}

func TestAMonitorThatDoesNotAnswerIsLeft(t *testing.T) {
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
		c := &Client{conn: ours, timeout: time.Second, waiting: map[uint64]chan message{}}
		if err := c.Execute(t.Context(), "hang", nil, nil); !errors.Is(err, ErrUnresponsive) {
			t.Fatalf("%v", err)
		}
		if err := c.write("stop", nil, 2); err != nil {
			t.Fatalf("write after a timeout: %v", err)
		}
	})
	c := dial(t, path, func(Event) {})
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := c.Execute(ctx, "hang", nil, nil); !errors.Is(err, context.Canceled) {
		t.Fatalf("%v", err)
	}
	// Busy with the first client, it does not greet a second.
	if _, err := Dial(t.Context(), path, os.Getpid(), 100*time.Millisecond, func(Event) {}); !errors.Is(err, ErrUnresponsive) {
		t.Fatalf("a second client: %v", err)
	}
	c.Close()
	if err := c.Execute(t.Context(), "stop", nil, nil); !errors.Is(err, ErrClosed) {
		t.Fatalf("closed: %v", err)
	}
	dial(t, path, func(Event) {})
}

func TestOnlyTheProcessItselfIsSpokenTo(t *testing.T) {
	path := monitor(t, func(string, func(string)) string { return `"return": {}` })
	if _, err := Dial(t.Context(), path, os.Getpid()+1, wait.Timeout, func(Event) {}); !errors.Is(err, ErrImpostor) {
		t.Fatalf("%v", err)
	}
	if _, err := Dial(t.Context(), path+".none", os.Getpid(), wait.Timeout, func(Event) {}); err == nil {
		t.Fatal("connected to nothing")
	}
}

func TestWhatIsNoProtocolEndsTheConnection(t *testing.T) {
	for name, text := range map[string]string{
		"no JSON": "hello", "too long": `{"event": "` + strings.Repeat("A", longestMessage) + `"}`,
	} {
		t.Run(name, func(t *testing.T) {
			path := monitor(t, func(_ string, say func(string)) string {
				say(text)
				return ""
			})
			c := dial(t, path, func(Event) {})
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
		c := &Client{conn: ours, timeout: wait.Timeout, events: func(Event) {}, done: make(chan struct{}), waiting: map[uint64]chan message{1: make(chan message, 1)}}
		go c.read(make(chan struct{}))
		// An error means that it has hung up.
		_, _ = theirs.Write([]byte(text + "\n"))
		theirs.Close()
		<-c.Done()
	})
}
