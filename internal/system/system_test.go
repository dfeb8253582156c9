package system

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/bubble"
)

// serve returns the response to a GET of path. An empty as sends no credentials.
func serve(t *testing.T, c Config, as, path string) (int, string) {
	t.Helper()
	mux := http.NewServeMux()
	config := apitest.AllowAll()
	config.Prefixes = []string{"/"}
	config.Authenticate = func(r *http.Request) (context.Context, error) {
		if r.Header.Get("Authorization") == "" {
			return nil, rest.Unauthorized("log in first")
		}
		return r.Context(), nil
	}
	Register(rest.New(mux, config), c)
	resp := apitest.Client{T: t, Handler: mux, Token: as}.Do(http.MethodGet, path, nil)
	return resp.Status, string(resp.Body)
}

// health has one required and one optional checker, which return the given errors.
func health(clock *testkit.Clock, requiredErr, optionalErr *error) *Health {
	h := NewHealth(slog.New(slog.DiscardHandler), clock.Now)
	h.Add(Checker{Name: "store", Required: true, Check: func(context.Context) (string, error) { return "", *requiredErr }})
	h.Add(Checker{Name: "applies", Check: func(context.Context) (string, error) { return "2 run", *optionalErr }})
	return h
}

func TestReadiness(t *testing.T) {
	var requiredErr, optionalErr error
	c := Config{Health: health(testkit.NewClock(time.Now()), &requiredErr, &optionalErr)}
	optionalErr = errors.New("too many")
	if code, body := serve(t, c, "", "/readyz"); code != 200 || !strings.Contains(body, `"checks":{"store":"ok"}`) {
		t.Errorf("%d %s", code, body)
	}
	requiredErr = errors.New("the disk is full")
	if code, body := serve(t, c, "", "/readyz"); code != 503 || !strings.Contains(body, "not ready: store: the disk is full") {
		t.Errorf("%d %s", code, body)
	}
	if code, _ := serve(t, c, "", "/healthz"); code != 200 {
		t.Errorf("/healthz = %d while not ready, want 200", code)
	}
}

func TestStatusTransitions(t *testing.T) {
	var requiredErr, optionalErr error
	start := time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC)
	clock := testkit.NewClock(start)
	c := Config{Version: "1.2", OpenTofu: "1.12.6", Health: health(clock, &requiredErr, &optionalErr)}
	if code, _ := serve(t, c, "", "/api/v1/status"); code != 401 {
		t.Errorf("anonymous request: got %d, want 401", code)
	}
	getStatus := func() (s meta.ServerStatus) {
		t.Helper()
		code, body := serve(t, c, "someone", "/api/v1/status")
		if err := json.Unmarshal([]byte(body), &s); err != nil || code != 200 {
			t.Fatalf("%d %s", code, body)
		}
		return s
	}
	if s := getStatus(); s.Status != "ok" || s.Version.Version != "1.2" || s.Version.OpenTofu != "1.12.6" || s.StartedAt.IsZero() {
		t.Errorf("%+v", s)
	}
	clock.Advance(time.Hour)
	optionalErr = errors.New("not found")
	getStatus()
	clock.Advance(time.Hour)
	want := []meta.ComponentStatus{
		{Name: "store", Status: "ok", Since: start},
		{Name: "applies", Status: "failing", Since: start.Add(time.Hour), Message: "not found"},
	}
	if s := getStatus(); s.Status != "degraded" {
		t.Errorf("%+v", s)
	} else if diff := cmp.Diff(want, s.Components); diff != "" {
		t.Error(diff)
	}
	optionalErr = nil
	if s := getStatus(); s.Status != "ok" || !s.Components[1].Since.Equal(start.Add(2*time.Hour)) || s.Components[1].Message != "2 run" {
		t.Errorf("%+v", s)
	}
}

func TestVersionIsPublic(t *testing.T) {
	var v meta.ServerVersion
	code, body := serve(t, Config{Version: "1.2", OpenTofu: "1.12.6"}, "", "/version")
	if err := json.Unmarshal([]byte(body), &v); err != nil || code != 200 || v.Version != "1.2" || v.OpenTofu != "1.12.6" {
		t.Errorf("%d %s", code, body)
	}
}

func TestMetricsRequireAuthentication(t *testing.T) {
	registry := prometheus.NewRegistry()
	registry.MustRegister(prometheus.NewGauge(prometheus.GaugeOpts{Name: "freehold_test"}))
	if code, _ := serve(t, Config{Metrics: registry}, "", "/metrics"); code != 401 {
		t.Errorf("anonymous request: got %d, want 401", code)
	}
	if code, body := serve(t, Config{Metrics: registry}, "someone", "/metrics"); code != 200 || !strings.Contains(body, "freehold_test 0") {
		t.Errorf("%d %s", code, body)
	}
}

func TestMetricsAreCurrent(t *testing.T) {
	var requiredErr, optionalErr error
	h, registry := health(testkit.NewClock(time.Now()), &requiredErr, &optionalErr), prometheus.NewRegistry()
	registry.MustRegister(h)
	h.Add(Checker{Name: "late", Check: func(context.Context) (string, error) { panic("boom") }})
	for _, value := range []string{"1", "0"} {
		_, body := serve(t, Config{Metrics: registry}, "someone", "/metrics")
		for _, want := range []string{`"store"} 1`, `"late"} 0`, `"applies"} ` + value} {
			if !strings.Contains(body, "freehold_component_healthy{component="+want) {
				t.Errorf("no %s in:\n%s", want, body)
			}
		}
		optionalErr = errors.New("not found")
	}
}

func TestCallersShareOneCheck(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		var calls atomic.Int64
		h, release := NewHealth(slog.New(slog.NewTextHandler(&log, nil)), time.Now), make(chan struct{})
		h.Add(Checker{Name: "store", Check: func(ctx context.Context) (string, error) {
			calls.Add(1)
			<-release
			return "", ctx.Err()
		}})
		canceled, cancel := context.WithCancel(t.Context())
		cancel()
		for range 100 {
			if _, err := h.Check(canceled, all); !errors.Is(err, context.Canceled) {
				t.Fatalf("canceled caller: %v", err)
			}
		}
		release <- struct{}{}
		if synctest.Wait(); calls.Load() != 1 || log.Len() > 0 {
			t.Errorf("%d calls; log: %s", calls.Load(), &log)
		}

		for range 2 {
			if got, err := h.Check(t.Context(), all); err != nil || !strings.Contains(got[0].Message, "timed out") || calls.Load() != 2 {
				t.Errorf("while the check hangs: %v, %v, %d calls", got, err, calls.Load())
			}
		}
		close(release)
		synctest.Wait()
		if got, err := h.Check(t.Context(), all); err != nil || got[0].Status != ok {
			t.Errorf("after it has returned: %v, %v", got, err)
		}
	})
}

func TestWorkerIsRestartedAfterPanic(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		w, starts, stop := &Workers{Logger: slog.New(slog.DiscardHandler)}, 0, errors.New("stop")
		err := w.Run(t.Context(), func(context.Context) error {
			if starts++; starts < 3 {
				panic("boom")
			}
			if _, err := w.Health(); err == nil || !strings.Contains(err.Error(), "panic: boom") {
				t.Errorf("after the restart: %v", err)
			}
			<-time.After(stableAfter)
			if _, err := w.Health(); err != nil {
				t.Errorf("after running for a while: %v", err)
			}
			return stop
		})
		if !errors.Is(err, stop) {
			t.Errorf("Run = %v, want the worker's error", err)
		}
	})
}
