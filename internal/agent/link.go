package agent

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	mathrand "math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	agentapi "freehold.dev/freehold/client/agent"
	"freehold.dev/freehold/internal/kernel/retry"
)

// link manages the hub connection's session and backoff.
type link struct {
	client    *agentapi.Client
	identity  atomic.Pointer[Identity]
	request   agentv1.SessionRequest
	network   Network
	logger    *slog.Logger
	startedAt time.Time
	// deleted is called whenever the hub states that this node was deleted.
	deleted func(context.Context)
	// enrolled is called when the server turns out to have accepted a pending enrollment.
	enrolled func(context.Context, Identity)

	mu        sync.Mutex
	expiresAt time.Time
	failures  int
	// notBefore is the end of the current backoff.
	notBefore time.Time
	state     LinkState
	// renewing is a semaphore that lets concurrent callers share one session renewal.
	renewing chan struct{}
	// retired is closed once retirement is set.
	retired    chan struct{}
	retirement *Retirement
}

// LinkState is the state of the hub connection.
type LinkState struct {
	Server    string `json:"server"`
	Connected bool   `json:"connected"`
	// Since is when Connected last changed.
	Since          time.Time  `json:"since"`
	LastResponseAt *time.Time `json:"last_response_at,omitempty"`
	// Code and Error describe the last failure while disconnected.
	Code  string `json:"code,omitempty"`
	Error string `json:"error,omitempty"`
}

// sessionMargin is how long before expiry a session is renewed.
const sessionMargin = 5 * time.Minute

func newLink(client *agentapi.Client, id *Identity, boot Boot, c *Config) *link {
	l := &link{
		client: client, network: c.Network, logger: c.Logger, startedAt: time.Now(),
		request:  id.sessionRequest(boot, c),
		state:    LinkState{Server: client.Server(), Since: time.Now().UTC()},
		renewing: make(chan struct{}, 1),
		retired:  make(chan struct{}),
	}
	l.identity.Store(id)
	return l
}

// do waits for any backoff and then calls doNow.
func (l *link) do(ctx context.Context, call func(context.Context) error) error {
	if err := l.waitBackoff(ctx); err != nil {
		return err
	}
	return l.doNow(ctx, call)
}

// doNow runs call with a valid session, ignoring the backoff. It retries once if the session is
// rejected. On a retired link, it blocks until ctx is done.
func (l *link) doNow(ctx context.Context, call func(context.Context) error) error {
	if isClosed(l.retired) {
		<-ctx.Done()
		return ctx.Err()
	}
	err := l.ensureSession(ctx)
	if err == nil {
		err = call(ctx)
	}
	// For a replaced agent, the renewal confirms the rejection and lets the hub record an identity conflict.
	if agentapi.HasCode(err, agentv1.CodeSessionExpired, hubv1.CodeUnauthorized) || retires(err) {
		l.endSession()
		if err = l.ensureSession(ctx); err == nil {
			err = call(ctx)
		}
	}
	if apiErr, ok := errors.AsType[*agentapi.Error](err); ok && retires(err) {
		l.retire(&Retirement{Code: apiErr.Code, Message: apiErr.Message})
	}
	if ctx.Err() == nil {
		l.recordResult(ctx, err)
	}
	if agentapi.HasCode(err, agentv1.CodeNodeDeleted) {
		l.deleted(ctx)
	}
	return err
}

// waitBackoff waits for the backoff to end. Other requests may extend it meanwhile.
func (l *link) waitBackoff(ctx context.Context) error {
	for {
		l.mu.Lock()
		left := time.Until(l.notBefore)
		l.mu.Unlock()
		if left <= 0 || ctx.Err() != nil {
			return ctx.Err()
		}
		wait(ctx, left)
	}
}

func (l *link) endSession() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.expiresAt = time.Time{}
}

func (l *link) hasSession() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return time.Now().Before(l.expiresAt)
}

func (l *link) ensureSession(ctx context.Context) error {
	if isClosed(l.retired) {
		return errors.New("another agent has replaced this one")
	}
	if l.hasSession() {
		return nil
	}
	select {
	case l.renewing <- struct{}{}:
		defer func() { <-l.renewing }()
	case <-ctx.Done():
		return ctx.Err()
	}
	if l.hasSession() {
		return nil
	}
	timeoutCtx, cancel := context.WithTimeout(ctx, l.network.Request)
	defer cancel()
	s, err := l.openSession(timeoutCtx)
	if err != nil {
		return err
	}
	// Use the relative lifetime, because the clocks may be skewed.
	lifetime := time.Duration(s.ExpiresIn) * time.Second
	l.mu.Lock()
	defer l.mu.Unlock()
	l.expiresAt = time.Now().Add(max(lifetime-sessionMargin, lifetime/2))
	return nil
}

// operatorHints explains the error codes that require operator action.
var operatorHints = map[string]string{
	agentv1.CodeBootOutdated:        "its data directory was restored or copied; its streams keep running unless another agent reports; enroll it again",
	agentv1.CodeNotEnrolled:         "the hub does not know this node or its key; its streams keep running; enroll it again",
	agentv1.CodeNodeDeleted:         "the node was deleted, so its streams are removed; to use this machine again, create the node and enroll it",
	agentv1.CodeProtocolUnsupported: "unsupported protocol version; install an agent version that the hub supports",
}

// isRequestError reports whether err concerns only one request, and the connection is healthy.
func isRequestError(err *agentapi.Error) bool {
	nodeRejected := err.Code == hubv1.CodeUnauthorized || operatorHints[err.Code] != ""
	return err.Status < 500 && err.RetryAfter == 0 && !nodeRejected
}

// recordResult updates the connection state and backoff after a request.
func (l *link) recordResult(ctx context.Context, err error) {
	var apiErr *agentapi.Error
	isAPIErr := errors.As(err, &apiErr)
	connected := err == nil || (isAPIErr && isRequestError(apiErr))
	if connected {
		l.markConnected()
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.retirement != nil {
		return
	}
	code := "unreachable"
	var connectErr *agentapi.ConnectError
	if errors.As(err, &connectErr) && connectErr.Untrusted() {
		code = "untrusted" // a code of its own, so that it is logged even if it follows an outage
	}
	delay := mathrand.N(retry.Delay(l.failures+1, l.network.RetryMin, l.network.RetryMax))
	if isAPIErr {
		code = apiErr.Code
		delay += apiErr.RetryAfter
		l.state.LastResponseAt = new(time.Now().UTC())
	}
	if operatorHints[code] != "" {
		l.expiresAt = time.Time{}
		delay = l.network.RejectedRetry/2 + mathrand.N(l.network.RejectedRetry)
	}
	l.failures++
	l.notBefore = time.Now().Add(delay)
	changed := l.state.Connected || l.state.Code != code
	if l.state.Connected {
		l.state.Since = time.Now().UTC()
	}
	l.state.Connected = false
	l.state.Code = code
	l.state.Error = err.Error()
	if code == agentv1.CodeBootOutdated {
		l.state.Error += "; to reconnect, " + howToEnroll(l.request.NodeID)
		l.notBefore = time.Now().Add(l.network.Heartbeat) // if there is another agent, it reports in this time
	}
	// Log under the lock so that the log and the state change in the same order.
	switch {
	case operatorHints[code] != "":
		l.logger.ErrorContext(ctx, "hub rejected this node: "+operatorHints[code], "code", code, "error", err)
	case changed:
		l.logger.WarnContext(ctx, "hub request failed; streams keep running", "code", code, "error", err)
	default:
		l.logger.DebugContext(ctx, "hub request failed", "code", code, "error", err)
	}
}

func (l *link) markConnected() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.retirement != nil {
		return
	}
	l.state.LastResponseAt = new(time.Now().UTC())
	l.failures, l.notBefore = 0, time.Time{}
	if !l.state.Connected {
		l.state.Connected, l.state.Since = true, time.Now().UTC()
		l.logger.Info("connected to the hub", "server", l.state.Server)
	}
	l.state.Code, l.state.Error = "", ""
}

// State returns the connection state.
func (l *link) State() LinkState {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.state
}

// fetchConfig downloads a config version.
func (l *link) fetchConfig(ctx context.Context, version string) (*agentv1.ConfigContent, *hubv1.Failure) {
	var out *agentv1.ConfigContent
	err := l.doNow(ctx, func(ctx context.Context) (err error) {
		out, err = l.client.Config(ctx, version)
		return err
	})
	switch {
	case err == nil:
		return out, nil
	case agentapi.HasCode(err, hubv1.CodeNotFound, hubv1.CodeForbidden):
		return nil, failure(hubv1.ClassPermanent, "config_missing", fmt.Sprintf("config %s is not available to this node: %v", version, err))
	}
	return nil, failure(hubv1.ClassTransient, "config_unavailable", fmt.Sprintf("download config %s: %v", version, err))
}
