package apitest

import (
	"bufio"
	"net/http"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/wait"
)

// Summarizer reduces the JSON text of an event to what a test compares, such as "ADDED prod".
type Summarizer func(t testing.TB, event string) string

// Watch is a response that streams JSON lines or server-sent events.
type Watch struct {
	// Lines receives each line with its newline. It is closed when the response ends.
	Lines <-chan string

	t         testing.TB
	summarize Summarizer
}

// Watch sends a GET request that must succeed, and reads the response until the test ends.
func (c Client) Watch(path string, summarize Summarizer, header ...string) *Watch {
	c.T.Helper()
	ctx := c.T.Context()
	resp := c.Open(ctx, http.MethodGet, path, nil, header...) //nolint:bodyclose // Open registers a cleanup.
	if resp.StatusCode != http.StatusOK {
		c.T.Fatalf("GET %s: %s", path, resp.Status)
	}
	// The buffer keeps the server from dropping a test that reads its events late.
	lines := make(chan string, 1000)
	go func() {
		defer close(lines)
		reader := bufio.NewReader(resp.Body)
		for {
			line, err := reader.ReadString('\n')
			if err != nil {
				return
			}
			select {
			case lines <- line:
			case <-ctx.Done():
				return
			}
		}
	}()
	return &Watch{Lines: lines, t: c.T, summarize: summarize}
}

// Next returns the next line that is not a heartbeat.
func (w *Watch) Next() string {
	w.t.Helper()
	return wait.Until(w.t, "the next event of the watch", func() (string, bool) {
		line := w.line()
		return line, line != ""
	})
}

// Expect ends the test unless the next JSON lines have the given summaries.
func (w *Watch) Expect(summaries ...string) {
	w.t.Helper()
	for _, want := range summaries {
		w.check(w.Next(), want)
	}
}

// ExpectSSE ends the test unless the next server-sent event has the given summary. It returns the
// event's ID.
func (w *Watch) ExpectSSE(summary string) (id string) {
	w.t.Helper()
	var data string
	wait.Until(w.t, "the next event of the watch", func() (string, bool) {
		for line := w.line(); line != ""; line = w.line() {
			if value, ok := strings.CutPrefix(line, "data: "); ok {
				data = value
			}
			if value, ok := strings.CutPrefix(line, "id: "); ok {
				id = value
			}
		}
		return data, data != "" // A heartbeat has no data.
	})
	w.check(data, summary)
	return id
}

func (w *Watch) line() string {
	w.t.Helper()
	line, ok := strings.CutSuffix(wait.Receive(w.t, "the next line of the watch", w.Lines), "\n")
	if !ok {
		w.t.Fatal("the watch ended")
	}
	return line
}

func (w *Watch) check(event, want string) {
	w.t.Helper()
	if got := w.summarize(w.t, event); got != want {
		w.t.Fatalf("got the event %q, want %q", got, want)
	}
}
