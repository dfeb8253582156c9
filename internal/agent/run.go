package agent

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	agentapi "freehold.dev/freehold/client/agent"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/streamlog"
	"freehold.dev/freehold/internal/kernel/retry"
	"freehold.dev/freehold/internal/kernel/store"
)

// Run runs the agent until ctx is canceled, and then returns nil. Streams keep running unless
// StopStreamsOnExit is set. It returns an error if the data directory is in use, corrupt, not
// enrolled or in another format.
func Run(ctx context.Context, c Config) (err error) {
	if err := c.prepare(); err != nil {
		return err
	}
	s, err := c.openStore(ctx, c.Enrollment != nil)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.Close()) }()
	engines, err := c.engines(c.nodeID(ctx, s))
	if err != nil {
		return err
	}
	id, err := c.identity(ctx, s)
	if err != nil {
		return ignoreIfCanceled(ctx, err)
	}
	core, err := openCoreWithRetry(ctx, &c, s)
	if err != nil {
		return ignoreIfCanceled(ctx, err)
	}
	a, err := newAgent(&c, core, id, engines)
	if err != nil {
		return err
	}
	return a.run(ctx)
}

// ignoreIfCanceled drops a startup error that was caused by shutdown.
func ignoreIfCanceled(ctx context.Context, err error) error {
	select {
	case <-ctx.Done():
		return nil
	default:
		return err
	}
}

// nodeID returns the node's ID, or "" if it is unknown.
func (c *Config) nodeID(ctx context.Context, s store.Store) string {
	if id, err := loadIdentity(ctx, s); err == nil {
		return id.NodeID
	}
	if c.Enrollment != nil {
		return c.Enrollment.NodeID
	}
	return ""
}

// identity returns the node's identity, enrolling first if necessary.
func (c *Config) identity(ctx context.Context, s store.Store) (*Identity, error) {
	id, err := loadIdentity(ctx, s)
	if c.Enrollment == nil {
		return id, err
	}
	if err == nil && id.TokenHash == tokenHash(c.Enrollment.Token) {
		return id, nil
	}
	if err != nil && !errors.Is(err, ErrNotEnrolled) {
		return nil, err
	}
	for failures := 0; ; failures++ {
		id, err := enroll(ctx, s, *c, *c.Enrollment)
		var unreachable *agentapi.ConnectError
		if err == nil || ctx.Err() != nil || !errors.As(err, &unreachable) {
			return id, err
		}
		c.Logger.WarnContext(ctx, "enrollment failed; retrying", "error", err)
		wait(ctx, retry.Delay(failures+1, c.Network.RetryMin/4, c.Network.RetryMax))
	}
}

// openCoreWithRetry retries while the disk is full. The agent cannot work until it has stored its
// boot number.
func openCoreWithRetry(ctx context.Context, c *Config, s store.Store) (*Core, error) {
	for {
		core, err := OpenCore(ctx, CoreConfig{Store: s, Logger: c.Logger, Timing: c.Timing})
		if !errors.Is(err, store.ErrFull) {
			return core, err
		}
		c.Logger.ErrorContext(ctx, "disk is full; streams will not start until space is freed", "dir", c.Data)
		wait(ctx, c.Network.RetryMin)
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
	}
}

type agent struct {
	config   *Config
	core     *Core
	identity *Identity
	link     *link
	logs     *streamlog.Store
	driver   *driver
	values   valueSync
	// report wakes reportLoop, and recheck wakes conditionLoop.
	report, recheck chan struct{}
	// leases wakes leaseLoop.
	leases chan struct{}
	// requestSlots limits concurrent requests.
	requestSlots chan struct{}
	startedAt    time.Time

	mu sync.Mutex
	// sentSeq and ackedSeq are report sequence numbers. reported is closed and replaced on each
	// acknowledgment.
	sentSeq, ackedSeq int64
	reported          chan struct{}
}

const maxRequests = 16

// reportAfterAdoption is how long an unresponsive supervisor can delay the first report.
const reportAfterAdoption = 3 * time.Second

func newAgent(c *Config, core *Core, id *Identity, engines map[hubv1.Engine]engine.Engine) (*agent, error) {
	client, err := id.client(c, func(fingerprint string) { saveFingerprint(core.config.Store, c.Logger, fingerprint) })
	if err != nil {
		return nil, fmt.Errorf("configure the connection to %s: %w", id.Server, err)
	}
	state, err := newStateDirs(c, core)
	if err != nil {
		return nil, err
	}
	logs, err := streamlog.Open(c.logs(), core.Boot().Seq)
	if err != nil {
		return nil, err
	}
	a := &agent{
		config: c, core: core, identity: id, link: newLink(client, id, core.Boot(), c), logs: logs,
		report: make(chan struct{}, 1), requestSlots: make(chan struct{}, maxRequests), startedAt: time.Now().UTC(), reported: make(chan struct{}),
	}
	a.link.deleted = a.removeStreams
	a.link.enrolled = a.completeEnrollment
	a.recheck = make(chan struct{}, 1)
	a.leases = make(chan struct{}, 1)
	node := newNodeEngine(c)
	node.vault = vault{path: c.values(), store: core.config.Store}
	if id.Retired != nil {
		core.Retire()
		a.link.retire(id.Retired)
	}
	engines[hubv1.EngineNode] = node
	a.driver = &driver{
		core: core, engines: engines, node: node, logs: logs, state: state, fetch: a.link.fetchConfig, logger: c.Logger,
		notify: a.notify, wakeCh: make(chan struct{}, 1), runs: map[string]*liveRun{},
	}
	return a, nil
}

func (a *agent) run(ctx context.Context) (err error) {
	defer func() { err = errors.Join(err, a.logs.Close()) }()
	defer a.link.client.Close()
	socket, err := a.listen(ctx)
	if err != nil {
		return err
	}
	boot := a.core.Boot()
	a.config.Logger.InfoContext(ctx, "agent started", "node", a.identity.NodeID, "server", a.identity.Server,
		"boot", boot.Seq, "version", a.config.Version, "capabilities", a.config.capabilities)
	if err := a.driver.node.vault.load(ctx); err != nil {
		a.config.Logger.ErrorContext(ctx, "failed to load secrets and variables; waiting for the hub to send them again", "error", err)
	}
	var wg sync.WaitGroup
	wg.Go(func() { a.awaitRetirement(ctx) })
	wg.Go(func() { a.serve(ctx, socket) })
	adoptionDone := make(chan struct{})
	wg.Go(func() {
		adopted := a.driver.adoptAll(ctx)
		close(adoptionDone)
		a.driver.clean(ctx, adopted, a.config.Network.RetryMin)
		if ctx.Err() == nil {
			a.driver.run(ctx)
		}
	})
	// Wait for adoption before the first report, which would otherwise show running streams as
	// starting.
	waitUntil(ctx, time.Now().Add(reportAfterAdoption), adoptionDone)
	wg.Go(func() {
		// The hub must not see a removed stream without the messages that it left.
		a.driver.state.sweep(ctx)
		wg.Go(func() { a.driver.state.run(ctx, a.wakeReporter) })
		a.reportLoop(ctx)
	})
	wg.Go(func() { a.leaseLoop(ctx) })
	wg.Go(func() { a.pollLoop(ctx) })
	wg.Go(func() { a.overrideLoop(ctx) })
	wg.Go(func() { a.conditionLoop(ctx) })
	<-ctx.Done()
	_ = socket.Close()
	a.config.Logger.InfoContext(ctx, "agent exiting", "stop_streams", a.config.StopStreamsOnExit)
	wg.Wait()
	a.driver.wg.Wait() // only after the loops that add to it have exited
	a.leaveLeases(ctx)
	return nil
}

func (a *agent) wakeReporter() {
	select {
	case a.report <- struct{}{}:
	default:
	}
}

// reportLoop sends heartbeats and reports changes immediately, with one report in flight at a time.
func (a *agent) reportLoop(ctx context.Context) {
	beat := time.Now()
	failures := 0
	for ctx.Err() == nil {
		due := !time.Now().Before(beat)
		if !due && !a.core.Dirty() {
			waitUntil(ctx, beat, a.report)
			continue
		}
		err := a.link.do(ctx, func(ctx context.Context) error { return a.sendReport(ctx, due) })
		if err != nil {
			a.backOff(ctx, failures)
			failures++
			continue
		}
		failures = 0
		if due {
			beat = time.Now().Add(a.heartbeatInterval())
		}
		beat = time.Now().Add(a.core.NextMetrics(time.Until(beat)))
	}
}

// backOff delays the retry of a failed request. The link's own backoff covers only connection
// failures.
func (a *agent) backOff(ctx context.Context, failures int) {
	n := a.config.Network
	wait(ctx, rand.N(retry.Delay(failures+1, n.RetryMin/4, n.RetryMax)))
}

// heartbeatInterval adds 10% jitter to spread the load of a fleet.
func (a *agent) heartbeatInterval() time.Duration {
	every := float64(a.config.Network.Heartbeat)
	return time.Duration(every * (0.9 + 0.2*rand.Float64()))
}

func (a *agent) sendReport(ctx context.Context, heartbeat bool) error {
	metrics := a.driver.metrics()
	r := a.core.Report(heartbeat, func(stream string) *hubv1.Metrics { return metrics[stream] })
	a.noteReport(r.ReportSeq, false)
	resp, err := a.link.client.Report(ctx, r)
	var apiErr *agentapi.Error
	switch {
	case err == nil:
		a.core.Reported(r, *resp)
		a.noteReport(r.ReportSeq, true)
	case agentapi.HasCode(err, agentv1.CodeFullReportRequired):
		a.core.RequireFull()
	case agentapi.HasCode(err, agentv1.CodeStaleReport) && errors.As(err, &apiErr):
		cursor := apiErr.Cursor()
		if a.core.Stale(cursor.BootSeq, cursor.ReportSeq) {
			return &agentapi.Error{Status: apiErr.Status, Code: agentv1.CodeSessionSuperseded, Message: apiErr.Message}
		}
	}
	return err
}

// noteReport records that a report was sent or acknowledged.
func (a *agent) noteReport(seq int64, acked bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if !acked {
		a.sentSeq = seq
		return
	}
	a.ackedSeq = seq
	close(a.reported)
	a.reported = make(chan struct{})
}

// flushReport waits, with a timeout, until the hub has acknowledged the current state. Polling
// sooner would make the hub redeliver the same commands.
func (a *agent) flushReport(ctx context.Context) {
	if !a.core.Dirty() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, a.config.Network.Request)
	defer cancel()
	a.mu.Lock()
	after := a.sentSeq
	a.mu.Unlock()
	a.wakeReporter()
	for {
		a.mu.Lock()
		next, done := a.reported, a.ackedSeq > after
		a.mu.Unlock()
		// If the report in flight covered everything, no other will follow.
		if done || !a.core.Dirty() {
			return
		}
		select {
		case <-next:
		case <-ctx.Done():
			return
		}
	}
}

// pollLoop long-polls the hub for commands.
func (a *agent) pollLoop(ctx context.Context) {
	for failures := 0; ctx.Err() == nil; {
		var got *agentv1.Commands
		err := a.link.do(ctx, func(ctx context.Context) (err error) {
			got, err = a.link.client.Commands(ctx, a.config.Network.Poll)
			return err
		})
		if err != nil {
			a.backOff(ctx, failures)
			failures++
			continue
		}
		receivedAt := time.Now()
		hasValues := a.requireValues(ctx, got)
		a.handlePoll(ctx, got, receivedAt)
		if !hasValues {
			a.backOff(ctx, failures)
			failures++
			continue
		}
		failures = 0
	}
}

func (a *agent) handlePoll(ctx context.Context, got *agentv1.Commands, receivedAt time.Time) {
	for _, r := range got.Requests {
		a.serveRequest(ctx, r)
	}
	if got.FullRequired {
		a.core.RequireFull()
	}
	if len(got.Commands) > 0 {
		if err := a.core.Accept(ctx, got.Commands, receivedAt); err != nil {
			a.config.Logger.ErrorContext(ctx, "failed to accept commands", "error", err)
		}
		a.driver.wake()
	}
	if len(got.Commands) > 0 || got.FullRequired {
		a.flushReport(ctx)
	}
}

// serveRequest handles a request in the background. Requests over the limit are dropped and
// time out at the hub.
func (a *agent) serveRequest(ctx context.Context, r agentv1.Request) {
	select {
	case a.requestSlots <- struct{}{}:
	default:
		return
	}
	a.driver.wg.Go(func() {
		defer func() { <-a.requestSlots }()
		out := a.respond(ctx, r)
		timeoutCtx, cancel := context.WithTimeout(ctx, a.config.Network.Request)
		defer cancel()
		if err := a.link.client.Respond(timeoutCtx, r.RequestID, out); err != nil && ctx.Err() == nil {
			a.config.Logger.DebugContext(ctx, "failed to respond to a request", "request", r.RequestID, "error", err)
		}
	})
}

func (a *agent) respond(ctx context.Context, r agentv1.Request) agentv1.Response {
	switch r.Kind {
	case agentv1.RequestLogs:
		return a.readLog(ctx, r)
	case agentv1.RequestDeadLetters, agentv1.RequestDeadLetter, agentv1.RequestReplay, agentv1.RequestPurge, agentv1.RequestPurgeBuffer:
		return a.driver.state.respond(r)
	case agentv1.RequestConfig:
		content, err := a.core.AcceptedConfig(ctx, r.StreamID)
		if err != nil {
			return agentv1.Response{Lines: []hubv1.LogLine{}, Error: err.Error()}
		}
		return agentv1.Response{Lines: []hubv1.LogLine{}, Config: content}
	}
	return agentv1.Response{Lines: []hubv1.LogLine{}, Error: fmt.Sprintf("unsupported request kind %q", r.Kind)}
}

const maxLogWait = 30 * time.Second

func (a *agent) readLog(ctx context.Context, r agentv1.Request) agentv1.Response {
	requestedWait := max(time.Duration(r.WaitMS)*time.Millisecond, 0)
	timeoutCtx, cancel := context.WithTimeout(ctx, min(requestedWait, maxLogWait))
	defer cancel()
	out, err := a.logs.Read(timeoutCtx, r.StreamID, r.After, r.Limit)
	if err != nil {
		if a.core.Known(r.StreamID) {
			return agentv1.Response{Lines: []hubv1.LogLine{}, Next: max(r.After, 0)} // no output yet
		}
		return agentv1.Response{Lines: []hubv1.LogLine{}, Error: fmt.Sprintf("stream %s not found on this node", r.StreamID)}
	}
	return out
}
