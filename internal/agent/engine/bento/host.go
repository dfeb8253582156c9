package bento

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"os/signal"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/warpstreamlabs/bento/public/service"
	"go.yaml.in/yaml/v4"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/engine/supervise"
)

const (
	readyPoll     = 20 * time.Millisecond
	metricsPeriod = time.Second
	// listenGrace is how long to wait for an http_server component to report a listen error.
	listenGrace = 250 * time.Millisecond
)

// Host runs one pipeline and returns an exit code. It reads the job from standard input and writes
// events to file descriptor 3. SIGTERM drains the pipeline.
func Host() int {
	syscall.CloseOnExec(3)
	h := &host{events: json.NewEncoder(os.NewFile(3, "status")), counters: newCollector(), failed: make(chan hubv1.Failure, 1)}
	// Keep draining if the agent dies and its pipes close.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	terminated := make(chan os.Signal, 1)
	signal.Notify(terminated, syscall.SIGTERM, syscall.SIGINT)
	if err := json.NewDecoder(os.Stdin).Decode(&h.job); err != nil && !errors.Is(err, io.EOF) {
		return 1
	}
	if h.job.MemoryMiB > 0 {
		// The Go runtime does not see the cgroup limit. Collect garbage before being OOM-killed.
		debug.SetMemoryLimit(int64(h.job.MemoryMiB) << 20 / 10 * 9)
	}
	if failed := h.run(terminated); failed != nil {
		h.send(hostEvent{Failed: failed})
		return 1
	}
	return 0
}

type host struct {
	job      job
	counters *collector
	// failed receives failures that Benthos only logs.
	failed chan hubv1.Failure

	mu     sync.Mutex
	events *json.Encoder
}

func (h *host) send(n hostEvent) {
	h.mu.Lock()
	defer h.mu.Unlock()
	_ = h.events.Encode(n)
}

func (h *host) run(terminated <-chan os.Signal) *hubv1.Failure {
	stream, endpoints, failed := h.build()
	if failed != nil {
		return failed
	}
	ended := make(chan error, 1)
	go func() { ended <- stream.Run(context.Background()) }()
	runCtx, cancelRun := context.WithCancel(context.Background())
	var watchers sync.WaitGroup
	readyCtx, cancelReady := context.WithCancel(runCtx)
	watchers.Go(func() { h.awaitReady(readyCtx, endpoints) })
	watchers.Go(func() { h.reportMetrics(runCtx) })
	defer func() {
		cancelRun()
		watchers.Wait()
		c := h.counters.read()
		h.send(hostEvent{Metrics: &c})
	}()
	defer cancelReady()
	select {
	case err := <-ended:
		if err != nil {
			return startFailure(err)
		}
		h.send(hostEvent{Finished: true})
		return nil
	case <-terminated:
		h.drain(stream)
		return nil
	case failure := <-h.failed:
		cancelReady() // do not report readiness while draining
		h.drain(stream)
		return &failure
	}
}

// drain delivers in-flight messages. Any that miss the timeout remain unacknowledged.
func (h *host) drain(stream *service.Stream) {
	ctx, cancel := context.WithTimeout(context.Background(), h.job.Grace)
	defer cancel()
	if err := stream.Stop(ctx); err != nil {
		h.send(hostEvent{Log: "failed to drain stream: " + err.Error()})
	}
}

func (h *host) build() (*service.Stream, *endpoints, *hubv1.Failure) {
	env, err := environment(h.job.Without...)
	if err != nil {
		return nil, nil, &hubv1.Failure{Class: hubv1.ClassPermanent, Code: "start_failed", Message: err.Error()}
	}
	exporter := func(*service.ParsedConfig, *service.Logger) (service.MetricsExporter, error) { return h.counters, nil }
	if err := env.RegisterMetricsExporter("freehold", service.NewConfigSpec(), exporter); err != nil {
		return nil, nil, &hubv1.Failure{Class: hubv1.ClassPermanent, Code: "start_failed", Message: err.Error()}
	}
	b := env.NewStreamBuilder()
	e := &endpoints{}
	b.SetLogger(slog.New(&logHandler{host: h, level: logLevel(h.job.Config)}))
	b.SetHTTPMux(e)
	if err := b.SetYAML(h.job.Config); err != nil {
		return nil, nil, &engine.InvalidConfig("%v", err).Failure
	}
	if err := b.SetMetricsYAML("freehold: {}"); err != nil {
		return nil, nil, &hubv1.Failure{Class: hubv1.ClassPermanent, Code: "start_failed", Message: err.Error()}
	}
	stream, err := b.Build()
	if err != nil {
		return nil, nil, startFailure(err)
	}
	return stream, e, nil
}

// startFailure classifies operating system errors as transient and all others as config errors.
func startFailure(err error) *hubv1.Failure {
	var errno syscall.Errno
	var path *os.PathError
	if errors.As(err, &errno) || errors.As(err, &path) {
		return &hubv1.Failure{Class: hubv1.ClassTransient, Code: "start_failed", Message: err.Error()}
	}
	return &engine.InvalidConfig("%v", err).Failure
}

func logLevel(config string) slog.Level {
	var c struct {
		Logger struct {
			Level string `yaml:"level"`
		} `yaml:"logger"`
	}
	level := slog.LevelInfo
	if yaml.Unmarshal([]byte(config), &c) == nil {
		switch strings.ToUpper(c.Logger.Level) {
		case "TRACE", "ALL":
			return slog.LevelDebug - 4
		case "OFF", "NONE", "FATAL":
			return slog.LevelError + 4
		}
		_ = level.UnmarshalText([]byte(c.Logger.Level))
	}
	return level
}

// endpoints captures the /ready handler from the endpoints that Benthos registers.
type endpoints struct {
	mu    sync.Mutex
	ready http.HandlerFunc
}

// HandleFunc implements service.HTTPMultiplexer.
func (e *endpoints) HandleFunc(pattern string, handler func(http.ResponseWriter, *http.Request)) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if pattern == "/ready" {
		e.ready = handler
	}
}

func (e *endpoints) isReady() bool {
	e.mu.Lock()
	handler := e.ready
	e.mu.Unlock()
	if handler == nil {
		return false
	}
	response := httptest.NewRecorder()
	handler(response, &http.Request{Method: http.MethodGet})
	return response.Code == http.StatusOK
}

func (h *host) awaitReady(ctx context.Context, e *endpoints) {
	tick := time.NewTicker(readyPoll)
	defer tick.Stop()
	for !e.isReady() {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
	}
	if strings.Contains(h.job.Config, "http_server") {
		// http_server reports ready before it listens.
		select {
		case <-time.After(listenGrace):
		case <-ctx.Done():
			return
		}
	}
	h.send(hostEvent{Ready: true})
}

func (h *host) reportMetrics(ctx context.Context) {
	tick := time.NewTicker(metricsPeriod)
	defer tick.Stop()
	last := counters{}
	for {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
		if c := h.counters.read(); c != last {
			last = c
			h.send(hostEvent{Metrics: &c})
		}
	}
}

// logHandler forwards Benthos logs to the agent.
type logHandler struct {
	host  *host
	level slog.Level
	attrs []slog.Attr
}

func (l *logHandler) Enabled(_ context.Context, level slog.Level) bool {
	return level >= l.level || level >= slog.LevelError
}

func (l *logHandler) Handle(_ context.Context, r slog.Record) error {
	message := strings.TrimSpace(r.Message)
	// http_server reports listen errors only in the log.
	if reason, listening := strings.CutPrefix(message, "Server error: "); listening && r.Level >= slog.LevelError {
		select {
		case l.host.failed <- hubv1.Failure{Class: hubv1.ClassTransient, Code: "listen_failed", Message: reason}:
		default:
		}
	}
	if r.Level < l.level {
		return nil
	}
	var line strings.Builder
	fmt.Fprintf(&line, "%s %s", r.Level, message)
	each := func(a slog.Attr) bool {
		if a.Key != "@service" && a.Key != "stream" && a.Value.String() != "" {
			fmt.Fprintf(&line, " %s=%v", a.Key, a.Value)
		}
		return true
	}
	for _, a := range l.attrs {
		each(a)
	}
	r.Attrs(each)
	text := line.String()
	l.host.send(hostEvent{Log: text[:min(len(text), supervise.MaxLine/2)]})
	return nil
}

func (l *logHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return &logHandler{host: l.host, level: l.level, attrs: slices.Concat(l.attrs, attrs)}
}

func (l *logHandler) WithGroup(string) slog.Handler { return l }
