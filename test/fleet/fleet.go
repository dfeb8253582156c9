package fleet

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/client"
	agentapi "freehold.dev/freehold/client/agent"
)

// Options configure a [Fleet].
type Options struct {
	Nodes int
	// Start is the simulated engine startup time. If it is 0, agents report only the result.
	Start time.Duration
	// Heartbeat defaults to the real agent's interval.
	Heartbeat time.Duration
}

// Fleet is a set of simulated agents.
type Fleet struct {
	Traffic Traffic

	// startDelay and heartbeat are durations in nanoseconds.
	startDelay atomic.Int64
	heartbeat  atomic.Int64
	behind     atomic.Int64
	agents     []*agent
	stop       context.CancelFunc
	work       sync.WaitGroup

	mu     sync.Mutex
	faults []string
	// held is non-nil while polling is paused. Release closes it.
	held chan struct{}
	// poll is the context of all polls. Hold cancels it with endPoll.
	poll    context.Context
	endPoll context.CancelFunc
}

// Name returns the name of node i.
func Name(i int) string { return fmt.Sprintf("node-%04d", i) }

// parallel is the number of concurrent enrollments.
const parallel = 16

// New registers and enrolls the nodes, and runs their agents until the test ends.
func New(tb testing.TB, s *Server, operators []client.Hub, o Options) *Fleet {
	tb.Helper()
	if o.Heartbeat == 0 {
		o.Heartbeat = agentv1.HeartbeatInterval
	}
	f := &Fleet{agents: make([]*agent, o.Nodes)}
	f.Traffic.Reset()
	f.SetStart(o.Start)
	f.SetHeartbeat(o.Heartbeat)
	ctx, cancel := context.WithCancel(context.Background())
	f.stop = cancel
	f.poll, f.endPoll = context.WithCancel(ctx)
	tb.Cleanup(f.Stop)
	err := Each(o.Nodes, parallel, func(i int) (err error) {
		f.agents[i], err = f.enroll(ctx, s, operators[i%len(operators)], Name(i))
		return err
	})
	if err != nil {
		tb.Fatal(err)
	}
	for _, a := range f.agents {
		f.work.Go(func() { a.reportLoop(ctx) })
		f.work.Go(func() { a.pollLoop(ctx) })
	}
	return f
}

func (f *Fleet) enroll(ctx context.Context, s *Server, h client.Hub, name string) (*agent, error) {
	registered, err := h.RegisterNode(ctx, hubv1.NodeRegistration{NodeID: name}, client.MutationOptions{})
	if err != nil {
		return nil, fmt.Errorf("register node %s: %w", name, err)
	}
	public, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return nil, fmt.Errorf("generate the key of node %s: %w", name, err)
	}
	t := s.transport()
	t.ForceAttemptHTTP2 = true
	t.HTTP2 = &http.HTTP2Config{SendPingTimeout: 15 * time.Second, PingTimeout: 10 * time.Second}
	a := &agent{node: newNode(&f.startDelay, &f.behind), fleet: f, key: key}
	a.client, err = agentapi.New(agentapi.Options{Server: base, HTTPClient: &http.Client{Transport: &countingTransport{t, &f.Traffic}}, Timeout: time.Minute})
	if err != nil {
		return nil, fmt.Errorf("create the client of node %s: %w", name, err)
	}
	resp, err := a.client.Enroll(ctx, agentv1.EnrollRequest{
		NodeID: name, EnrollmentToken: registered.EnrollmentToken, ProtocolVersion: agentv1.ProtocolVersion, AgentVersion: "simulated",
		PublicKey: base64.StdEncoding.EncodeToString(public), Capabilities: []string{"process"}, BootID: a.boot.ID, BootSeq: a.boot.Seq,
	})
	if err != nil {
		return nil, fmt.Errorf("enroll node %s: %w", name, err)
	}
	a.request = agentv1.SessionRequest{
		NodeID: name, RefreshCredential: resp.RefreshCredential, BootID: a.boot.ID, BootSeq: a.boot.Seq,
		ProtocolVersion: agentv1.ProtocolVersion, AgentVersion: "simulated", Capabilities: []string{"process"},
	}
	return a, nil
}

// Stop stops the agents.
func (f *Fleet) Stop() {
	f.stop()
	f.Release()
	f.work.Wait()
	for _, a := range f.agents {
		if a != nil {
			a.client.Close()
		}
	}
}

// SetStart sets the simulated engine startup time.
func (f *Fleet) SetStart(d time.Duration) { f.startDelay.Store(int64(d)) }

// SetHeartbeat sets the heartbeat interval, starting after each agent's next heartbeat.
func (f *Fleet) SetHeartbeat(d time.Duration) { f.heartbeat.Store(int64(d)) }

// Hold pauses polling. The agents keep reporting.
func (f *Fleet) Hold() {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.held == nil {
		f.held = make(chan struct{})
		f.endPoll()
	}
}

// Release resumes polling.
func (f *Fleet) Release() {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.held != nil {
		close(f.held)
		f.held = nil
		f.poll, f.endPoll = context.WithCancel(context.Background())
	}
}

// pollContext blocks while polling is paused, then returns the context for the next poll. It
// returns nil if ctx is done first.
func (f *Fleet) pollContext(ctx context.Context) context.Context {
	for {
		f.mu.Lock()
		held, poll := f.held, f.poll
		f.mu.Unlock()
		if held == nil {
			return poll
		}
		select {
		case <-held:
		case <-ctx.Done():
			return nil
		}
	}
}

// Want records that a stream of node i is expected to reach generation.
func (f *Fleet) Want(i int, stream string, generation int64) {
	n := f.agents[i].node
	n.mu.Lock()
	defer n.mu.Unlock()
	n.trackBehind(stream, func() { n.wanted[stream] = max(n.wanted[stream], generation) })
}

// Behind returns the number of streams that have not yet reported their expected generation.
func (f *Fleet) Behind() int { return int(f.behind.Load()) }

// Await waits until [Fleet.Behind] is at most behind.
func (f *Fleet) Await(ctx context.Context, behind int) error {
	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()
	for {
		left := f.Behind()
		if left <= behind {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%d streams are behind: %w", left, context.Cause(ctx))
		case <-tick.C:
		}
	}
}

// Runs returns how often node i ran an action, and how many duplicate actions the stream received.
func (f *Fleet) Runs(i int, stream, action string) (runs, repeats int) {
	n := f.agents[i].node
	n.mu.Lock()
	defer n.mu.Unlock()
	s := n.streams[stream]
	if s == nil {
		return 0, 0
	}
	return s.runs[action], s.repeats
}

func (f *Fleet) fault(format string, args ...any) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.faults) < 20 {
		f.faults = append(f.faults, fmt.Sprintf(format, args...))
	}
}

// Faults returns the unexpected rejections and conflicting commands that the agents saw.
func (f *Fleet) Faults() []string {
	f.mu.Lock()
	all := slices.Clone(f.faults)
	f.mu.Unlock()
	for _, a := range f.agents {
		a.mu.Lock()
		all = append(all, a.faults...)
		a.mu.Unlock()
	}
	return all
}

// Each calls do for 0 through n-1, with up to width concurrent calls, and returns the first error.
func Each(n, width int, do func(i int) error) error {
	group, ctx := errgroup.WithContext(context.Background())
	group.SetLimit(width)
	for i := 0; i < n && ctx.Err() == nil; i++ {
		group.Go(func() error { return do(i) })
	}
	return group.Wait()
}
