// Package hubtest provides an in-memory fake of the hub's agent API.
package hubtest

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	agentapi "freehold.dev/freehold/client/agent"
	"freehold.dev/freehold/internal/agent"
	"freehold.dev/freehold/internal/testkit/wait"
)

// Token is the only valid enrollment token.
const Token = "enrollment-token"

// Hub is a fake hub for one node.
type Hub struct {
	*httptest.Server
	t testing.TB

	mu      sync.Mutex
	changed chan struct{}
	boot    agent.Boot
	seq     int64
	first   []agentv1.StreamReport
	streams map[string]agentv1.StreamReport
	// attempts holds the latest report of each attempt.
	attempts map[string]agentv1.AttemptReport
	configs  map[string]agentv1.ConfigContent
	queue    []agentv1.Command
	// newest holds each stream's latest command, which is redelivered to a new boot if
	// unacknowledged.
	newest    map[string]agentv1.Command
	requests  []agentv1.Request
	responses map[string]chan agentv1.Response
	injected  *agentapi.Error
	reports   int
	sessions  int
	attempt   int
}

// New starts a Hub that is closed with the test.
func New(t testing.TB) *Hub {
	t.Helper()
	h := &Hub{
		t: t, changed: make(chan struct{}), streams: map[string]agentv1.StreamReport{}, attempts: map[string]agentv1.AttemptReport{},
		configs: map[string]agentv1.ConfigContent{}, responses: map[string]chan agentv1.Response{},
		newest: map[string]agentv1.Command{},
	}
	mux := http.NewServeMux()
	mux.HandleFunc("POST /agent/v1/enroll", h.enroll)
	mux.HandleFunc("POST /agent/v1/session", h.session)
	mux.HandleFunc("POST /agent/v1/reports", h.report)
	mux.HandleFunc("GET /agent/v1/commands", h.commands)
	mux.HandleFunc("GET /agent/v1/config-versions/{id}", h.config)
	mux.HandleFunc("POST /agent/v1/requests/{id}", h.logResponse)
	h.Server = httptest.NewServer(h.injectErrors(mux))
	t.Cleanup(h.Close)
	return h
}

// injectErrors fails all requests while FailWith is in effect.
func (h *Hub) injectErrors(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		h.mu.Lock()
		injected := h.injected
		h.mu.Unlock()
		if injected != nil {
			fail(w, injected.Status, injected.Code, nil)
			return
		}
		next.ServeHTTP(w, r)
	})
}

func fail(w http.ResponseWriter, status int, code string, details any) {
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(map[string]any{"code": code, "message": "refused: " + code, "details": details})
}

func writeJSON(w http.ResponseWriter, v any) { _ = json.NewEncoder(w).Encode(v) }

// notify wakes pending polls. The caller must hold h.mu.
func (h *Hub) notify() {
	close(h.changed)
	h.changed = make(chan struct{})
}

func (h *Hub) enroll(w http.ResponseWriter, r *http.Request) {
	var in agentv1.EnrollRequest
	if json.NewDecoder(r.Body).Decode(&in) != nil || in.EnrollmentToken != Token {
		fail(w, http.StatusForbidden, agentv1.CodeEnrollmentRefused, nil)
		return
	}
	writeJSON(w, agentv1.EnrollResponse{SessionToken: "session", ExpiresIn: 3600, RefreshCredential: "refresh"})
}

func (h *Hub) session(w http.ResponseWriter, r *http.Request) {
	var in agentv1.SessionRequest
	if json.NewDecoder(r.Body).Decode(&in) != nil || in.RefreshCredential != "refresh" {
		fail(w, http.StatusUnauthorized, hubv1.CodeUnauthorized, nil)
		return
	}
	if in.Signature == "" {
		fail(w, http.StatusUnauthorized, agentv1.CodeChallenge, map[string]string{"challenge": "c"})
		return
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if in.BootSeq < h.boot.Seq {
		fail(w, http.StatusConflict, agentv1.CodeSessionSuperseded, nil)
		return
	}
	if h.boot.ID != in.BootID {
		h.boot = agent.Boot{ID: in.BootID, Seq: in.BootSeq}
		h.seq = 0
		h.queue = nil
		for _, c := range h.newest {
			if _, acked := h.attempts[c.AttemptID]; !acked {
				h.queue = append(h.queue, c)
			}
		}
	}
	h.sessions++
	writeJSON(w, agentv1.Session{SessionToken: "session", ExpiresIn: 3600})
}

func (h *Hub) report(w http.ResponseWriter, r *http.Request) {
	var in agentv1.Report
	if err := json.NewDecoder(r.Body).Decode(&in); err != nil {
		fail(w, http.StatusBadRequest, hubv1.CodeBadRequest, nil)
		return
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case in.BootSeq < h.boot.Seq || in.ReportSeq <= h.seq:
		fail(w, http.StatusConflict, agentv1.CodeStaleReport, agentv1.Cursor{BootSeq: h.boot.Seq, ReportSeq: h.seq})
		return
	case h.seq == 0 && !in.Full:
		fail(w, http.StatusConflict, agentv1.CodeFullReportRequired, nil)
		return
	}
	if h.seq == 0 {
		h.first = in.Streams
	}
	h.seq = in.ReportSeq
	h.reports++
	if in.Full {
		clear(h.streams)
	}
	for _, s := range in.Streams {
		h.streams[s.StreamID] = s
	}
	for _, a := range in.Attempts {
		h.attempts[a.AttemptID] = a
	}
	writeJSON(w, agentv1.ReportResponse{AcceptedSeq: in.ReportSeq})
}

func (h *Hub) commands(w http.ResponseWriter, r *http.Request) {
	timeout, _ := time.ParseDuration(r.URL.Query().Get("wait"))
	expired := time.After(timeout)
	for {
		h.mu.Lock()
		out := agentv1.Commands{Commands: h.queue, Requests: h.requests}
		next := h.changed
		h.queue, h.requests = nil, nil
		h.mu.Unlock()
		if len(out.Commands)+len(out.Requests) > 0 {
			writeJSON(w, out)
			return
		}
		select {
		case <-next:
		case <-expired:
			writeJSON(w, out)
			return
		case <-r.Context().Done():
			return
		}
	}
}

func (h *Hub) config(w http.ResponseWriter, r *http.Request) {
	h.mu.Lock()
	c, known := h.configs[r.PathValue("id")]
	h.mu.Unlock()
	if !known {
		fail(w, http.StatusNotFound, hubv1.CodeNotFound, nil)
		return
	}
	writeJSON(w, c)
}

func (h *Hub) logResponse(w http.ResponseWriter, r *http.Request) {
	var in agentv1.Response
	if json.NewDecoder(r.Body).Decode(&in) != nil {
		fail(w, http.StatusBadRequest, hubv1.CodeBadRequest, nil)
		return
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	select {
	case h.responses[r.PathValue("id")] <- in:
	default: // an unknown request or a duplicate response
	}
	w.WriteHeader(http.StatusNoContent)
}

// Publish adds a config version.
func (h *Hub) Publish(version string, engine hubv1.Engine, content string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.configs[version] = agentv1.ConfigContent{ConfigVersion: version, Engine: engine, Content: content, Digest: hubv1.Digest(content)}
}

// Send queues a command and returns its attempt ID.
func (h *Hub) Send(stream string, generation int64, state hubv1.State, version, action string) string {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.attempt++
	id := fmt.Sprintf("attempt-%d-%d", generation, h.attempt)
	c := agentv1.Command{
		AttemptID: id, IntentID: fmt.Sprintf("intent-%d-%d", generation, h.attempt), StreamID: stream, Generation: generation, State: state,
		ConfigVersion: version, Digest: h.configs[version].Digest, ActionID: action, ExpiresInMS: 30_000,
	}
	h.queue = append(h.queue, c)
	h.newest[stream] = c
	h.notify()
	return id
}

// FailWith makes all requests fail until it is called with an empty code.
func (h *Hub) FailWith(status int, code string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.injected = nil
	if code != "" {
		h.injected = &agentapi.Error{Status: status, Code: code}
	}
	h.notify()
}

// until is [wait.Until] with h.mu held during each observation.
func until[T any](h *Hub, what string, observe func() (T, bool)) T {
	h.t.Helper()
	return wait.Until(h.t, what, func() (T, bool) {
		h.mu.Lock()
		defer h.mu.Unlock()
		return observe()
	})
}

// AwaitStream waits for and returns a stream report that satisfies f.
func (h *Hub) AwaitStream(stream, what string, f func(agentv1.StreamReport) bool) agentv1.StreamReport {
	h.t.Helper()
	return until(h, stream+" "+what, func() (agentv1.StreamReport, bool) {
		s, known := h.streams[stream]
		return s, known && f(s)
	})
}

// AwaitState waits until a stream is reported in a state and a generation.
func (h *Hub) AwaitState(stream string, state hubv1.State, generation int64) agentv1.StreamReport {
	h.t.Helper()
	return h.AwaitStream(stream, fmt.Sprintf("to be %s at generation %d", state, generation), func(s agentv1.StreamReport) bool {
		return s.State == state && s.Generation == generation
	})
}

// AwaitAttempt waits for an attempt to succeed or fail and returns it.
func (h *Hub) AwaitAttempt(id string) agentv1.AttemptReport {
	h.t.Helper()
	return until(h, "the end of "+id, func() (agentv1.AttemptReport, bool) {
		a := h.attempts[id]
		return a, a.State == hubv1.AttemptSucceeded || a.State == hubv1.AttemptFailed
	})
}

// AwaitBoot waits for a full report from the boot with sequence number seq, or from a later one.
func (h *Hub) AwaitBoot(seq int64) {
	h.t.Helper()
	until(h, fmt.Sprintf("a report of boot %d", seq), func() (agent.Boot, bool) { return h.boot, h.boot.Seq >= seq && h.seq > 0 })
}

// Boot returns the sequence number of the latest boot.
func (h *Hub) Boot() int64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.boot.Seq
}

// FirstReport returns the streams in the first report of the latest boot; see [Hub.AwaitBoot].
func (h *Hub) FirstReport() []agentv1.StreamReport {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.first
}

// AwaitReports waits for the given number of additional reports.
func (h *Hub) AwaitReports(more int) {
	h.t.Helper()
	h.mu.Lock()
	wanted := h.reports + more
	h.mu.Unlock()
	until(h, fmt.Sprintf("%d reports", wanted), func() (int, bool) { return h.reports, h.reports >= wanted })
}

// Logs follows a stream's log until it contains text, and returns the lines read.
func (h *Hub) Logs(stream, text string) agentv1.Response {
	h.t.Helper()
	var all agentv1.Response
	var output strings.Builder
	i := 0
	return wait.Until(h.t, fmt.Sprintf("the log of %s contains %q", stream, text), func() (agentv1.Response, bool) {
		i++
		r := agentv1.Request{RequestID: fmt.Sprintf("request-%s-%d", stream, i), Kind: "logs", StreamID: stream, After: all.Next, Limit: 100}
		if text != "" {
			r.WaitMS = wait.Timeout.Milliseconds() / 2
		}
		got := h.Request(r)
		all.Lines = append(all.Lines, got.Lines...)
		all.Next = got.Next
		all.Error = got.Error
		for _, l := range got.Lines {
			output.WriteString(l.Text + "\n")
		}
		return all, text == "" || all.Error != "" || strings.Contains(output.String(), text)
	})
}

// Request sends a request and waits for the response.
func (h *Hub) Request(r agentv1.Request) agentv1.Response {
	h.t.Helper()
	h.mu.Lock()
	response := make(chan agentv1.Response, 1)
	h.responses[r.RequestID] = response
	h.requests = append(h.requests, r)
	h.notify()
	h.mu.Unlock()
	return wait.Receive(h.t, "a response about "+r.StreamID, response)
}

// Sessions returns the number of sessions created.
func (h *Hub) Sessions() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.sessions
}
