package bento

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/signal"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/warpstreamlabs/bento/public/bloblang"
	"github.com/warpstreamlabs/bento/public/service"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/engine/bento/flow"
	"freehold.dev/freehold/internal/agent/engine/supervise"
	"freehold.dev/freehold/internal/agent/secrets"
)

const (
	statusPeriod = time.Second
	// listenGrace is how long to wait for an http_server component to report a listen error.
	listenGrace = 250 * time.Millisecond
	// bufferedGrace is how long a stream with a buffer on disk waits for the messages in flight when it
	// stops. Those that take longer stay on disk, and may be written twice.
	bufferedGrace = 3 * time.Second
	// finalSignal stops a run that no other may follow on this node.
	finalSignal = syscall.SIGINT
)

// Host runs one pipeline and returns an exit code. It reads the job from standard input and writes
// events to file descriptor 3. SIGTERM drains the pipeline, and SIGINT also its buffer on disk.
func Host() int {
	const eventsFD = 3
	syscall.CloseOnExec(eventsFD)
	h := &host{events: os.NewFile(eventsFD, "status")}
	// Keep draining if the agent dies and its pipes close.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	terminated := make(chan os.Signal, 1)
	signal.Notify(terminated, syscall.SIGTERM, finalSignal)
	if err := json.NewDecoder(os.Stdin).Decode(&h.job); err != nil && !errors.Is(err, io.EOF) {
		return 1
	}
	if h.job.MemoryMiB > 0 {
		// The Go runtime does not see the cgroup limit. Collect garbage before being OOM-killed.
		limitBytes := int64(h.job.MemoryMiB) << 20
		debug.SetMemoryLimit(limitBytes / 10 * 9) // 90% of the limit
	}
	for _, value := range h.job.Secrets {
		h.redactor.Add(value)
	}
	if failed := h.run(terminated); failed != nil {
		return 1
	}
	return 0
}

type host struct {
	job      job
	redactor secrets.Redactor
	monitor  *monitor
	ready    atomic.Bool
	series   seriesSet
	// events takes one line per write, and is safe for concurrent use.
	events io.Writer
}

func (h *host) log(text string) {
	text = h.redactor.Redact(text)
	line, _ := json.Marshal(hostEvent{Log: text[:min(len(text), supervise.MaxLine/2)]})
	if len(line) >= supervise.MaxLine {
		line, _ = json.Marshal(hostEvent{Log: text[:supervise.MaxLine/8]}) // JSON escaping expands a byte to at most six
	}
	_, _ = h.events.Write(append(line, '\n'))
}

func (h *host) status() status {
	s := h.monitor.read()
	s.Ready = h.ready.Load()
	s.Custom = h.series.read()
	return s
}

// run runs the pipeline and sends its final status.
func (h *host) run(terminated <-chan os.Signal) *hubv1.Failure {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	env, failed := h.prepare(ctx)
	if failed != nil {
		failed.Message = errorText(h.redactor.Redact, failed.Message)
		_, _ = h.events.Write(status{Failed: failed}.encode())
		return failed
	}
	var reporter sync.WaitGroup
	reporter.Go(func() { h.report(ctx) })
	finished, failed := h.runStream(ctx, env, terminated)
	if err := h.monitor.gate.Close(ctx); err != nil {
		h.log("failed to record the last deliveries, which will be repeated: " + err.Error())
	}
	cancel()
	reporter.Wait()
	s := h.status()
	s.Finished = finished
	if finished {
		s.Health.Problem = nil
	}
	if failed != nil {
		failed.Message = h.monitor.ErrorText(failed.Message)
		s.Failed = failed
	}
	_, _ = h.events.Write(s.encode())
	return failed
}

func (h *host) runStream(ctx context.Context, env *service.Environment, terminated <-chan os.Signal) (finished bool, _ *hubv1.Failure) {
	if s := h.job.Server; s != nil {
		if err := s.probe(ctx); err != nil {
			return false, listenFailure(err)
		}
	}
	// yaml.Marshal would expose values to Bento's substitution.
	stream, err := h.build(env, encode(h.monitor.topology.root).out.String(), h.job.Server != nil)
	if err != nil {
		return false, startFailure(err)
	}
	var failed *hubv1.Failure
	ended := make(chan error, 1)
	go func() { ended <- stream.Run(context.WithoutCancel(ctx)) }()
	readyCtx, cancelReady := context.WithCancel(ctx)
	defer cancelReady()
	go h.awaitReady(readyCtx, stream)
	final := false
	select {
	case err := <-ended:
		if err != nil {
			return false, startFailure(err)
		}
		failed = h.monitor.incomplete()
		return failed == nil, failed
	case sig := <-terminated:
		final = sig == finalSignal
	case failed = <-h.monitor.failed:
	}
	cancelReady() // do not report readiness while draining
	h.drain(stream, final)
	return false, failed
}

// drain delivers in-flight messages. Any that miss the timeout remain unacknowledged. If final is set,
// it first closes the inputs and delivers the messages on disk.
func (h *host) drain(stream *service.Stream, final bool) {
	ctx, cancel := context.WithTimeout(context.Background(), h.job.Grace)
	defer cancel()
	stopped := make(chan struct{})
	stop := sync.OnceFunc(func() {
		defer close(stopped)
		if err := stream.Stop(ctx); err != nil && !errors.Is(ctx.Err(), context.Canceled) {
			h.log("failed to drain stream: " + err.Error())
		}
	})
	if final {
		go stop()
		h.awaitBacklog(stopped)
	}
	gate := h.monitor.gate
	gate.Pause()
	// A stream with a buffer on disk need not wait for its output, and keeps receiving while it tries to.
	var safeToExit <-chan struct{}
	if gate.Durable() && (h.monitor.Disconnected() || !gate.AwaitIdle(min(bufferedGrace, h.job.Grace/2))) {
		safeToExit = gate.InputEnded()
	}
	go stop()
	for {
		select {
		case <-stopped:
			return
		case <-safeToExit:
			return
		case <-time.After(statusPeriod):
			if gate.Durable() && gate.Blocked() {
				return // the inputs wait for acknowledgments that cannot come
			}
		}
	}
}

// awaitBacklog waits for a stream whose inputs are closing to run out of messages. It gives up if the
// stream has a problem and delivers nothing.
func (h *host) awaitBacklog(stopped <-chan struct{}) {
	// Bento aborts the writes in flight after three quarters of the timeout.
	deadline := time.After(h.job.Grace * 2 / 3)
	var delivered int64
	var deliveredAt time.Time
	for {
		s := h.monitor.read()
		if s.Flow.Delivered > delivered {
			delivered = s.Flow.Delivered
			deliveredAt = time.Now()
		}
		if s.Health.Problem != nil && time.Since(deliveredAt) >= bufferedGrace {
			return
		}
		select {
		case <-stopped:
			return
		case <-deadline:
			return
		case <-time.After(statusPeriod):
		}
	}
}

// prepare creates the monitor and opens the stream's buffers. It returns the components of the pipeline.
func (h *host) prepare(ctx context.Context) (*service.Environment, *hubv1.Failure) {
	topology, err := describe(h.job.Config)
	if err != nil {
		return nil, startFailure(err)
	}
	instrumented, err := instrument(topology, h.job.StateDir)
	if err != nil {
		return nil, startFailure(err)
	}
	h.monitor = newMonitor(topology, instrumented, h.redactor.Redact, ctx.Done())
	env, err := h.job.environment()
	if err == nil {
		exporter := func(*service.ParsedConfig, *service.Logger) (service.MetricsExporter, error) { return h.monitor, nil }
		err = errors.Join(
			env.RegisterMetricsExporter("freehold", service.NewConfigSpec(), exporter),
			registerMQTTSession(env, h.job.StateDir, &h.monitor.unrequested), h.registerReplacements(env), registerBatchProcessor(env),
			h.monitor.gate.Register(env, bloblang.GlobalEnvironment()))
	}
	if err != nil {
		return nil, &hubv1.Failure{Class: hubv1.ClassPermanent, Code: hubv1.CodeStartFailed, Message: err.Error()}
	}
	buildBuffer := func(env *service.Environment, config string) (*service.Stream, error) {
		return h.build(env, config, false)
	}
	if err := h.monitor.gate.Open(env, buildBuffer); err != nil {
		return nil, startFailure(err)
	}
	return env, nil
}

// build returns a stream that reports to the monitor.
func (h *host) build(env *service.Environment, config string, serveHTTP bool) (*service.Stream, error) {
	b := env.NewStreamBuilder()
	loggerConfig := lookup(h.monitor.topology.root, "logger")
	level := logLevel(text(loggerConfig, "level"))
	b.SetLogger(slog.New(&logHandler{host: h, level: level}))
	if !serveHTTP {
		b.SetHTTPMux(noEndpoints{})
	}
	if err := errors.Join(b.SetYAML(config), b.SetMetricsYAML("freehold: {}")); err != nil {
		return nil, err
	}
	return b.Build()
}

// startFailure classifies operating system and network errors as transient, and all others as config
// errors. The kafka output fails to start if it cannot connect.
func startFailure(err error) *hubv1.Failure {
	var network net.Error // includes syscall.Errno
	var path *os.PathError
	var storage *flow.StorageError
	if errors.As(err, &network) || errors.As(err, &storage) || errors.As(err, &path) || strings.Contains(err.Error(), "run out of available brokers") {
		return &hubv1.Failure{Class: hubv1.ClassTransient, Code: hubv1.CodeStartFailed, Message: err.Error()}
	}
	return &engine.InvalidConfig("%v", err).Failure
}

// logLevel converts the name of one of Bento's levels. The default is INFO.
func logLevel(name string) (level slog.Level) {
	switch strings.ToUpper(name) {
	case "TRACE", "ALL":
		return slog.LevelDebug - 4
	case "OFF", "NONE", "FATAL":
		return slog.LevelError + 4
	}
	_ = level.UnmarshalText([]byte(name))
	return level
}

// noEndpoints keeps Bento from serving its own HTTP API.
type noEndpoints struct{}

// HandleFunc implements service.HTTPMultiplexer.
func (noEndpoints) HandleFunc(string, func(http.ResponseWriter, *http.Request)) {}

func (h *host) awaitReady(ctx context.Context, stream *service.Stream) {
	for start := time.Now(); !stream.IsReady(); {
		// Poll often at first, and less often the longer the stream takes.
		delay := min(5*time.Millisecond+time.Since(start)/10, statusPeriod)
		select {
		case <-time.After(delay):
		case <-ctx.Done():
			return
		}
	}
	if s := h.job.Server; s != nil {
		if err := s.await(ctx); err != nil {
			h.monitor.fail(listenFailure(err))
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
	h.ready.Store(true)
	h.monitor.notify()
}

// report sends the status whenever it has changed, until ctx is done.
func (h *host) report(ctx context.Context) {
	tick := time.NewTicker(statusPeriod)
	defer tick.Stop()
	var last []byte
	lastCode := ""
	for {
		select {
		case <-tick.C:
		case <-h.monitor.changed:
		case <-ctx.Done():
			return
		}
		s := h.status()
		problem := cmp.Or(s.Health.Problem, &hubv1.Failure{})
		if problem.Code != lastCode && problem.Code != "" {
			h.log("WARN " + problem.Message) // Bento logs nothing about a stall or a failing buffer
		}
		lastCode = problem.Code
		if line := s.encode(); !bytes.Equal(line, last) {
			last = line
			_, _ = h.events.Write(line)
		}
	}
}

// fatalFailure returns the failure for a logged error from which Bento does not recover, or nil.
func fatalFailure(message string) *hubv1.Failure {
	if reason, ok := strings.CutPrefix(message, "Server error: "); ok {
		return &hubv1.Failure{Class: hubv1.ClassTransient, Code: "listen_failed", Message: reason}
	}
	// The NATS client stops reconnecting after two minutes, and most components never replace it.
	if strings.HasSuffix(message, ": nats: connection closed") && !strings.HasPrefix(message, "Failed to connect ") {
		return &hubv1.Failure{Class: hubv1.ClassTransient, Code: hubv1.CodeDisconnected, Message: message}
	}
	return nil
}

// logHandler passes all of Bento's logs to the monitor, and those of the configured level to the
// agent.
type logHandler struct {
	host        *host
	level       slog.Level
	path, label string
	attrs       []slog.Attr
}

func (l *logHandler) Enabled(context.Context, slog.Level) bool {
	return !strings.HasPrefix(l.label, flow.InternalLabel)
}

func (l *logHandler) Handle(_ context.Context, r slog.Record) error {
	message := strings.TrimSpace(r.Message)
	c := l.host.monitor.find(l.path, l.label)
	if c != nil {
		l.record(c, r.Level, message)
	}
	l.host.monitor.noteLog(l.path, r.Level, message)
	if r.Level >= slog.LevelError {
		l.host.monitor.fail(fatalFailure(message))
	}
	if r.Level < l.level {
		return nil
	}
	fromConfig := c != nil && c.typ == "log"
	summarize := !fromConfig && l.host.monitor.hidesContent() && mayQuoteMessage(l.path, r.Level, message)
	if summarize {
		message = flow.Summarize(message)
	} else if !fromConfig {
		message = l.host.monitor.withoutContent(message)
	}
	var line strings.Builder
	fmt.Fprintf(&line, "%s %s", r.Level, message)
	each := func(a slog.Attr) bool {
		if a.Key != "@service" && a.Key != "stream" && a.Value.String() != "" {
			fmt.Fprintf(&line, " %s=%v", a.Key, a.Value)
		}
		return true
	}
	if !strings.HasPrefix(l.label, generatedLabel) {
		each(slog.String("label", l.label))
	}
	each(slog.String("path", l.host.monitor.topology.pathOf(l.path, l.label)))
	if !summarize {
		for _, a := range l.attrs {
			each(a)
		}
		r.Attrs(each)
	}
	l.host.log(line.String())
	return nil
}

// record passes a message to a component. Only the client of kafka_franz sets the attributes "broker"
// and "err".
func (l *logHandler) record(c *component, level slog.Level, message string) {
	var broker, err string
	for _, a := range l.attrs {
		switch {
		case a.Key == "broker":
			broker = a.Value.String()
		case a.Key == "err" && a.Value.String() != "<nil>":
			err = a.Value.String()
			message += ": " + err
		}
	}
	if broker == "" {
		c.log(level, message)
		return
	}
	c.logKafka(level, message, broker, err != "")
}

func (l *logHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	next := *l
	for _, a := range attrs {
		switch a.Key {
		case "path":
			next.path = strings.TrimPrefix(a.Value.String(), "root.")
		case "label":
			next.label = a.Value.String()
		default:
			next.attrs = append(slices.Clip(next.attrs), a)
		}
	}
	return &next
}

func (l *logHandler) WithGroup(string) slog.Handler { return l }
