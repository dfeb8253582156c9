package agent

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/secrets"
	"freehold.dev/freehold/internal/agent/streamlog"
)

// driver executes the core's effects and reports their results back to it.
type driver struct {
	core    *Core
	engines map[hubv1.Engine]engine.Engine
	node    *nodeEngine
	logs    *streamlog.Store
	state   *stateDirs
	fetch   func(ctx context.Context, version string) (*agentv1.ConfigContent, *hubv1.Failure)
	logger  *slog.Logger
	// notify is called when there may be something to report.
	notify func()

	wakeCh chan struct{}
	wg     sync.WaitGroup

	// redactor removes secrets from stream logs and failure messages.
	redactor secrets.Redactor

	mu   sync.Mutex
	runs map[string]*liveRun
}

type liveRun struct {
	engine.Run
	stream string
	refs   *references

	// mu orders the callbacks of the run. They are held back until the core knows the run.
	mu       sync.Mutex
	known    bool
	health   engine.Health
	stopping bool
}

const (
	startTimeout = time.Minute
	checkTimeout = 30 * time.Second
	// stopTimeout exceeds the longest stop_timeout of a process stream.
	stopTimeout = time.Hour + time.Minute
	// cleanTimeout bounds one attempt to kill leftover processes.
	cleanTimeout = time.Minute
)

// wake triggers a reconcile.
func (d *driver) wake() {
	select {
	case d.wakeCh <- struct{}{}:
	default:
	}
	d.notify()
}

// run reconciles until ctx is canceled. See [driver.leave] for what becomes of the runs.
func (d *driver) run(ctx context.Context) {
	for {
		effects, at := d.core.Effects(ctx)
		d.pruneLogs(ctx)
		d.state.wake()
		for _, e := range effects {
			d.wg.Go(func() { d.do(ctx, e) })
		}
		d.notify()
		waitUntil(ctx, at, d.wakeCh)
		if ctx.Err() != nil {
			return
		}
	}
}

// waitUntil blocks until the deadline passes, wake receives or ctx is done. A zero deadline never
// passes.
func waitUntil(ctx context.Context, deadline time.Time, wake <-chan struct{}) {
	var due <-chan time.Time
	if !deadline.IsZero() {
		due = time.After(time.Until(deadline))
	}
	select {
	case <-wake:
	case <-due:
	case <-ctx.Done():
	}
}

func (d *driver) do(ctx context.Context, e Effect) {
	switch e.Kind {
	case EffectFetch:
		content, cause := d.fetch(ctx, e.ConfigVersion)
		if ctx.Err() == nil {
			d.core.Fetched(ctx, e.ConfigVersion, e.Digest, content, cause)
		}
	case EffectCheck:
		if cause := d.check(ctx, e); ctx.Err() == nil {
			d.core.Checked(ctx, e.Stream, e.Token, cause)
		}
	case EffectStart:
		d.start(ctx, e)
	case EffectStop:
		d.stop(ctx, e)
	}
	d.wake()
}

func (d *driver) engine(e Effect) (engine.Engine, *hubv1.Failure) {
	found := d.engines[e.Engine]
	// The node configuration must use the node engine, and no other stream may.
	if (e.Engine == hubv1.EngineNode) != (e.Stream == hubv1.NodeConfig) {
		return nil, failure(hubv1.ClassConfigRejected, "invalid_config", fmt.Sprintf("a config for engine %q cannot be applied to %s", e.Engine, e.Stream))
	}
	if e.Engine == hubv1.EngineProcess && d.node.config.DisableProcessEngine {
		return nil, failure(hubv1.ClassPermanent, "engine_disabled", "the process engine is "+engine.CommandsDisabled)
	}
	if found == nil {
		return nil, failure(hubv1.ClassIncompatible, "engine_unknown", fmt.Sprintf("unsupported engine %q: upgrade the agent", e.Engine))
	}
	return found, nil
}

func (d *driver) spec(e Effect) (engine.Spec, *references) {
	s := engine.Spec{
		Stream: e.Stream, Token: e.Token, Content: e.Content, StateDir: d.state.path(e.Stream),
		Log: func(source, line string) { d.logs.Append(e.Stream, source, d.redactor.Redact(line)) },
	}
	refs := d.provide(e, &s)
	return s, refs
}

// redact removes secrets from the failure's message in place.
func (d *driver) redact(cause *hubv1.Failure) *hubv1.Failure {
	if cause != nil {
		cause.Message = d.redactor.Redact(cause.Message)
	}
	return cause
}

func (d *driver) logf(e Effect, format string, args ...any) {
	if e.Stream != hubv1.NodeConfig {
		d.logs.Append(e.Stream, "agent", fmt.Sprintf(format, args...))
	}
}

func (d *driver) check(ctx context.Context, e Effect) *hubv1.Failure {
	eng, cause := d.engine(e)
	if cause != nil {
		return cause
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	spec, _ := d.spec(e)
	cause = d.redact(failureOf(eng.Check(ctx, spec)))
	if cause != nil {
		d.logf(e, "config %s rejected: %s", e.ConfigVersion, cause.Message)
	}
	return cause
}

func (d *driver) start(ctx context.Context, e Effect) {
	eng, cause := d.engine(e)
	if cause == nil {
		cause = failureOf(d.state.create(e.Stream))
	}
	if cause != nil {
		d.logf(e, "failed to start: %s", cause.Message)
		d.core.Started(ctx, e.Stream, e.Token, cause)
		return
	}
	d.logf(e, "starting generation %d with %s", e.Generation, e.ConfigVersion)
	spec, run := d.newRun(ctx, e)
	timeoutCtx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	var err error
	if run.Run, err = eng.Start(timeoutCtx, spec); err != nil {
		if ctx.Err() == nil { // otherwise the agent is exiting, which says nothing about the config
			cause := d.redact(failureOf(err))
			d.logf(e, "failed to start: %s", cause.Message)
			d.core.Started(ctx, e.Stream, e.Token, cause)
		}
		return
	}
	d.add(e, run)
	d.extendLeases() // a grant may have arrived during the start
	d.core.Started(ctx, e.Stream, e.Token, nil)
	d.relay(ctx, e, run, func() { run.known = true })
	d.wg.Go(func() { d.watch(ctx, e, run, run.Ready()) })
}

// newRun returns the spec of a run that is about to be started or adopted, and the liveRun that the
// spec's callbacks update.
func (d *driver) newRun(ctx context.Context, e Effect) (engine.Spec, *liveRun) {
	spec, refs := d.spec(e)
	run := &liveRun{stream: e.Stream, refs: refs}
	spec.Health = func(h engine.Health) {
		h.Problem = d.redact(cloneFailure(h.Problem))
		d.relay(ctx, e, run, func() { run.health = h })
	}
	if e.Leased {
		spec.Lease = func() time.Duration { return d.core.Lease(e.Stream) }
	}
	spec.Stopping = func() { d.relay(ctx, e, run, func() { run.stopping = true }) }
	spec.Metadata = func() []byte {
		metadata, _ := json.Marshal(refs) // cannot fail
		return metadata
	}
	spec.RestoreMetadata = func(metadata []byte) {
		*refs = references{}
		if err := json.Unmarshal(metadata, refs); err != nil {
			d.logger.ErrorContext(ctx, "failed to read which secrets an adopted stream uses; its log may show them", "stream", e.Stream, "error", err)
		}
		refs.redactWith(&d.redactor)
	}
	return spec, run
}

// relay applies a change to run and, once the core knows the run, reports the result.
func (d *driver) relay(ctx context.Context, e Effect, run *liveRun, change func()) {
	run.mu.Lock()
	defer run.mu.Unlock()
	change()
	if !run.known {
		return
	}
	if run.stopping {
		d.core.Stopping(ctx, e.Stream, e.Token)
	}
	d.core.Health(ctx, e.Stream, e.Token, run.health)
	d.wake()
}

func (d *driver) add(e Effect, run *liveRun) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.runs[e.Token] = run
}

// watch reports the run's readiness and exit to the core, until the agent exits.
func (d *driver) watch(ctx context.Context, e Effect, run *liveRun, ready <-chan struct{}) {
	for !isClosed(run.Done()) {
		select {
		case <-ready:
			ready = nil
			d.logf(e, "running")
			d.core.Ready(ctx, e.Stream, e.Token)
			d.wake()
		case <-run.Done():
		case <-ctx.Done():
			if d.leave(ctx, e, run) {
				return
			}
		}
	}
	d.exited(ctx, e, run)
	d.release(ctx, e, run)
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// exited reports the result of a run that is done.
func (d *driver) exited(ctx context.Context, e Effect, run *liveRun) {
	ctx = context.WithoutCancel(ctx)
	d.state.refresh(e.Stream) // the report of the exit must show what the run left behind
	d.mu.Lock()
	delete(d.runs, e.Token)
	d.mu.Unlock()
	if cause := d.redact(cloneFailure(run.Err())); cause != nil {
		d.logf(e, "exited: %s", cause.Message)
		d.core.Ended(ctx, e.Stream, e.Token, cause)
	} else {
		d.logf(e, "exited")
		d.core.Completed(ctx, e.Stream, e.Token, run.Metrics())
	}
	d.wake()
}

// pruneLogs removes the logs of deleted streams that have stopped.
func (d *driver) pruneLogs(ctx context.Context) {
	for _, stream := range d.logs.Streams() {
		if d.core.Known(stream) || d.live(stream) {
			continue
		}
		if err := d.logs.Remove(stream); err != nil {
			d.logger.WarnContext(ctx, "failed to remove the log of a deleted stream", "stream", stream, "error", err)
		}
	}
}

func (d *driver) live(stream string) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, run := range d.runs {
		if run.stream == stream {
			return true
		}
	}
	return false
}

func (d *driver) stop(ctx context.Context, e Effect) {
	d.mu.Lock()
	run := d.runs[e.Token]
	d.mu.Unlock()
	if run == nil {
		return // already exited; watch reports it
	}
	if e.Engine == hubv1.EngineNode && e.Final {
		d.node.reset()
	}
	if e.Grace > 0 {
		d.logf(e, "%s did not become healthy; falling back to the last healthy version", e.ConfigVersion)
	}
	d.logf(e, "stopping")
	// The agent's exit must not cut the drain short. Stop returns when the run is detached.
	timeoutCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cmp.Or(e.Grace, stopTimeout))
	defer cancel()
	stop := run.Stop
	if buffered, ok := run.Run.(engine.BufferedRun); ok && e.Final {
		stop = buffered.Finish
	}
	if err := stop(timeoutCtx); err != nil && ctx.Err() == nil {
		d.logger.WarnContext(ctx, "stream did not stop cleanly", "stream", e.Stream, "error", err)
		d.logf(e, "did not stop cleanly: %v", err)
	}
}

// metrics returns the metrics of all runs by stream ID.
func (d *driver) metrics() map[string]*hubv1.Metrics {
	d.mu.Lock()
	runs := slices.Collect(maps.Values(d.runs))
	d.mu.Unlock()
	out := make(map[string]*hubv1.Metrics, len(runs))
	for _, run := range runs {
		out[run.stream] = new(run.Metrics())
	}
	return out
}

func wait(ctx context.Context, d time.Duration) { waitUntil(ctx, time.Now().Add(d), nil) }
