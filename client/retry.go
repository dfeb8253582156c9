package client

import (
	"context"
	"errors"
	"net"
	"net/http"
	"time"

	"github.com/cenkalti/backoff/v7"
)

const (
	maxAttempts = 4
	// maxRateLimitWait is the longest Retry-After that the client waits out when it is rate limited.
	maxRateLimitWait = 5 * time.Second
)

// readWithRetries sends r and returns the response body. It retries only idempotent requests.
func (c *Client) readWithRetries(ctx context.Context, r request) ([]byte, error) {
	idempotent := r.Method == http.MethodGet || r.Header.Get(headerIdempotency) != ""
	delays := newBackOff()
	for attempt := 1; ; attempt++ {
		body, _, err := c.http.Read(ctx, r)
		if err == nil {
			return body, nil
		}
		if !idempotent || attempt == maxAttempts || !mayClearSoon(err) {
			return nil, err
		}
		if sleep(ctx, retryDelay(delays, err)) != nil {
			return nil, err
		}
	}
}

// IsTransient reports whether a failed request may succeed later.
func IsTransient(err error) bool {
	if connect, ok := errors.AsType[*ConnectError](err); ok {
		return !connect.Untrusted()
	}
	e, ok := errors.AsType[*Error](err)
	return ok && (e.Code >= http.StatusInternalServerError || e.Code == http.StatusTooManyRequests)
}

// mayClearSoon reports whether a retry within seconds may succeed. It is stricter than [IsTransient].
func mayClearSoon(err error) bool {
	if IsNodeUnavailable(err) {
		return false // The node may be offline for a long time.
	}
	if e, ok := errors.AsType[*Error](err); ok {
		switch e.Code {
		case http.StatusTooManyRequests:
			return e.RetryAfter <= maxRateLimitWait
		case http.StatusBadGateway, http.StatusServiceUnavailable, http.StatusGatewayTimeout:
			return true
		}
		return false
	}
	if dns, ok := errors.AsType[*net.DNSError](err); ok && dns.IsNotFound {
		return false
	}
	connect, ok := errors.AsType[*ConnectError](err)
	return ok && !connect.Refused() && !connect.Untrusted()
}

func newBackOff() backoff.BackOff {
	return &backoff.ExponentialBackOff{
		InitialInterval: 75 * time.Millisecond, MaxInterval: 1500 * time.Millisecond, Multiplier: 2, RandomizationFactor: 0.33,
	}
}

// retryDelay returns the delay that the server asked for, or else the next of delays.
func retryDelay(delays backoff.BackOff, err error) time.Duration {
	if e, ok := errors.AsType[*Error](err); ok && e.RetryAfter > 0 {
		return e.RetryAfter
	}
	return delays.NextBackOff()
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-time.After(d):
		return nil
	}
}
