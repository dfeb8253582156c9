package rest

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"freehold.dev/freehold/internal/kernel/ratelimit"
)

// Limits on what each authenticated caller, and all anonymous clients together, can use on one
// listener. SECURITY.md lists them.
const (
	anonymousConnections, callerConnections = 512, 1500
	// Between requests, a client can make the server buffer unfinished headers, which no request is
	// charged for. An idle authenticated connection therefore counts as idleWeight connections, and an
	// anonymous one is closed after anonymousIdleTimeout.
	idleWeight           = 8
	anonymousIdleTimeout = 20 * time.Second
	// Memory is in bytes. It counts request headers and bodies, and unsent responses.
	anonymousMemory, callerMemory = 8 << 20, 24 << 20
	// requestMemory estimates the goroutine stack and buffers of any request.
	requestMemory = 20 << 10
	// maxUnchargedStreams limits the HTTP/2 streams of an anonymous connection that have not reached the limiter.
	maxUnchargedStreams = 2

	// Decoding multiplies the size of a body. A caller's bodies of more than smallBody bytes are
	// therefore handled only concurrentBodyBytes at a time.
	smallBody, concurrentBodyBytes = 8 << 10, 2 << 20
	// concurrentLists limits both a caller's lists and its watches that are sending existing objects.
	concurrentLists = 2

	// evictionGrace is how long an evicted request has to send its response.
	evictionGrace = 200 * time.Millisecond
)

// An unauthenticated request is charged to one of these two placeholder caller names, depending on its
// state. Each has its own quota, so that stalled requests cannot evict those that the server is
// working on.
const (
	waitingForClient = ""
	beingHandled     = "(unauthenticated)"
)

// limiter enforces the limits of one listener.
type limiter struct {
	connections, memory      *ratelimit.Quota
	bodies, lists, snapshots *ratelimit.Semaphore[string]
	open                     sync.Map // net.Conn to *connection
}

func newLimiter() *limiter {
	return &limiter{
		connections: ratelimit.NewQuota(anonymousConnections, callerConnections),
		memory:      ratelimit.NewQuota(anonymousMemory, callerMemory),
		bodies:      ratelimit.NewSemaphore[string](concurrentBodyBytes),
		lists:       ratelimit.NewSemaphore[string](concurrentLists),
		snapshots:   ratelimit.NewSemaphore[string](concurrentLists),
	}
}

// connection is anonymous until one of its requests is authenticated.
type connection struct {
	claim *ratelimit.Claim
	close func()
	// closed is closed when close is called.
	closed chan struct{}
	// uncharged is a semaphore. A [pacedConn] acquires it for a new stream, and the limiter releases it.
	uncharged chan struct{}

	// mu guards endIdle, which is non-nil only while the connection is idle. Calling endIdle stops the
	// idle timer or returns the extra idleWeight.
	mu      sync.Mutex
	endIdle func()
}

func (c *connection) anonymous() bool { return c.claim.Caller() == waitingForClient }

// connContext implements http.Server.ConnContext.
func (l *limiter) connContext(ctx context.Context, c net.Conn) context.Context {
	conn := &connection{closed: make(chan struct{}), uncharged: make(chan struct{}, maxUnchargedStreams)}
	socket := c
	if paced, ok := c.(*pacedConn); ok {
		paced.state = conn
		socket = paced.NetConn() // closing the TLS connection would wait to send an alert
	}
	conn.close = sync.OnceFunc(func() {
		close(conn.closed)
		_ = socket.Close()
	})
	address := parseAddr(c.RemoteAddr().String())
	evict := func() { go conn.close() }
	conn.claim = l.connections.Claim(waitingForClient, address, 1, evict)
	l.open.Store(c, conn)
	return context.WithValue(ctx, connectionKey, conn)
}

// connState implements http.Server.ConnState.
func (l *limiter) connState(c net.Conn, state http.ConnState) {
	value, ok := l.open.Load(c)
	if !ok {
		return
	}
	conn := value.(*connection)
	conn.mu.Lock()
	defer conn.mu.Unlock()
	if conn.endIdle != nil {
		conn.endIdle()
		conn.endIdle = nil
	}
	switch {
	case state == http.StateClosed || state == http.StateHijacked:
		l.open.Delete(c)
		conn.claim.Release()
	case state == http.StateIdle && conn.anonymous():
		timer := time.AfterFunc(anonymousIdleTimeout, conn.close)
		conn.endIdle = func() { timer.Stop() }
	case state == http.StateIdle:
		conn.claim.Grow(idleWeight - 1)
		conn.endIdle = func() { conn.claim.Grow(1 - idleWeight) }
	}
}

// admission is a request's share of the limits.
type admission struct {
	*limiter
	conn    *connection
	address netip.Addr
	claim   *ratelimit.Claim

	// responding is read by the eviction callback, which must not wait for mu.
	responding atomic.Bool
	// bulk is set if the handler does not keep the request body in memory.
	bulk atomic.Bool

	mu                sync.Mutex
	evicted, finished bool
}

// serve calls next, and interrupts it if newer requests of the same caller need its memory.
func (l *limiter) serve(w http.ResponseWriter, r *http.Request, next http.Handler) {
	ctx, cancel := context.WithCancelCause(r.Context())
	defer cancel(nil)
	multiplexed := r.ProtoMajor > 1
	a := &admission{limiter: l, conn: ctx.Value(connectionKey).(*connection), address: ClientAddr(r)}
	a.conn.claim.Renew(a.address)
	a.claim = l.memory.Claim(beingHandled, a.address, requestMemory+headerMemory(r), func() {
		// Read this first: the 429 that cancel causes must not be taken for a stalled response.
		stalled := a.responding.Load()
		cancel(TooMany(time.Second, "too many requests are in progress; try again"))
		go a.interrupt(w, multiplexed, stalled)
	})
	select {
	case <-a.conn.uncharged: // The request is now charged, so the pacedConn may admit another stream.
	default: // The request was not paced.
	}
	r = r.WithContext(context.WithValue(ctx, admissionKey, a))
	r.Body = meteredBody{r.Body, a}
	defer a.finish()
	next.ServeHTTP(w, r)

	beginResponse(r.Context())
	rc := http.NewResponseController(w)
	if multiplexed {
		// net/http would otherwise send the rest of the response after the claim has ended, and a
		// client can stall many such responses on one connection.
		_ = rc.Flush()
		return
	}
	evicted := a.finish()
	if evicted && w.Header().Get("Connection") != "close" {
		// An interrupted read leaves an HTTP/1 connection unusable.
		_ = rc.Flush()
		a.conn.close()
	}
}

// interrupt unblocks an evicted request. Unless it is stalled in a response, it gets time to send 429.
func (a *admission) interrupt(w http.ResponseWriter, multiplexed, stalled bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.finished {
		return
	}
	a.evicted = true
	if multiplexed && a.conn.anonymous() {
		a.conn.close() // an anonymous client can open streams faster than the server can reject them
		return
	}
	rc := http.NewResponseController(w)
	longAgo := time.Unix(1, 0) // an expired deadline fails blocked reads and writes at once
	_ = rc.SetReadDeadline(longAgo)
	if stalled {
		_ = rc.SetWriteDeadline(longAgo)
	} else {
		_ = rc.SetWriteDeadline(time.Now().Add(evictionGrace))
	}
	// HTTP/2 cannot reset a stream while the client is not reading the connection, so close the
	// connection if the response remains stuck.
	time.AfterFunc(2*evictionGrace, func() {
		a.mu.Lock()
		defer a.mu.Unlock()
		if a.responding.Load() && !a.finished {
			a.conn.close()
		}
	})
}

// finish ends the claim, and reports whether the request was interrupted. It is idempotent.
func (a *admission) finish() (evicted bool) {
	a.claim.Release()
	a.mu.Lock()
	defer a.mu.Unlock()
	a.finished = true
	return a.evicted
}

// headerMemory estimates the bytes that the URI, headers and trailer names of r occupy in memory.
func headerMemory(r *http.Request) int64 {
	const perValue = 64
	size := 2 * len(r.RequestURI)
	for name, values := range r.Header {
		for _, value := range values {
			size += perValue + len(name) + len(value)
		}
	}
	for name := range r.Trailer {
		size += perValue + len(name)
	}
	return int64(size)
}

// meteredBody charges a request twice for each byte that it reads, because the body is also copied.
type meteredBody struct {
	io.ReadCloser
	*admission
}

func (b meteredBody) Read(p []byte) (int, error) {
	b.transfer(beingHandled, waitingForClient)
	n, err := b.ReadCloser.Read(p)
	if !b.bulk.Load() {
		b.claim.Grow(2 * int64(n))
	}
	if err != nil {
		b.transfer(waitingForClient, beingHandled)
	}
	return n, err
}

// transfer moves an unauthenticated request between waitingForClient and beingHandled. It does nothing
// unless from is the caller that the request is currently charged to.
func (a *admission) transfer(from, to string) {
	if a.claim.Caller() == from {
		a.claim.Move(to, a.address)
	}
}

// beginResponse notes that the request in ctx now depends on its client to read the response.
func beginResponse(ctx context.Context) {
	if a := admissionFrom(ctx); a != nil {
		a.transfer(beingHandled, waitingForClient)
		a.responding.Store(true)
	}
}

// admissionFrom returns nil if the request in ctx was not received by [NewServer].
func admissionFrom(ctx context.Context) *admission {
	a, _ := ctx.Value(admissionKey).(*admission)
	return a
}

// ChargeTo moves the request in ctx and its connection from the anonymous limits to those of an
// authenticated caller. An [API] does this for its operations.
func ChargeTo(ctx context.Context, caller string) {
	if a := admissionFrom(ctx); a != nil {
		a.claim.Move(caller, a.address)
		a.conn.claim.Move(caller, a.address)
	}
}

// Hold charges the request in ctx for n bytes of memory until release is called. If the caller then
// exceeds its limit, its oldest requests are canceled, which may include this one.
func Hold(ctx context.Context, n int) (release func()) {
	a := admissionFrom(ctx)
	if a == nil {
		return func() {}
	}
	a.claim.Grow(int64(n))
	return func() { a.claim.Grow(-int64(n)) }
}

// AcquireSnapshot waits until the caller in ctx may load the existing objects of another watch. It
// returns ctx.Err() if ctx is done first. release is idempotent.
func AcquireSnapshot(ctx context.Context) (release func(), err error) {
	a := admissionFrom(ctx)
	if a == nil {
		return func() {}, nil
	}
	return a.snapshots.Acquire(ctx, a.claim.Caller(), 1)
}

// acquireHandler is like [AcquireSnapshot] for the handler of a list, or of a body of bodySize bytes.
func acquireHandler(ctx context.Context, isList bool, bodySize int) (release func(), err error) {
	switch a := admissionFrom(ctx); {
	case a != nil && isList:
		return a.lists.Acquire(ctx, a.claim.Caller(), 1)
	case a != nil && bodySize > smallBody:
		return a.bodies.Acquire(ctx, a.claim.Caller(), int64(bodySize))
	}
	return func() {}, nil
}

// interruption returns the reason for which the server canceled the request in ctx, or nil.
func interruption(ctx context.Context) *Problem {
	p, _ := errors.AsType[*Problem](context.Cause(ctx))
	return p
}

// clientGone reports whether the client of the request in ctx has disconnected.
func clientGone(ctx context.Context) bool { return ctx.Err() != nil && interruption(ctx) == nil }
