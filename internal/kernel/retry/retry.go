// Package retry computes exponential backoff delays.
package retry

import (
	"time"

	"github.com/cenkalti/backoff/v7"
)

// NewBackOff returns a backoff that doubles from initial to maxDelay and never stops. It has no
// jitter unless the caller sets RandomizationFactor. It is not safe for concurrent use.
func NewBackOff(initial, maxDelay time.Duration) *backoff.ExponentialBackOff {
	return &backoff.ExponentialBackOff{InitialInterval: min(initial, maxDelay), Multiplier: 2, MaxInterval: maxDelay}
}

// Delay returns the delay after the given attempt, counted from 1. It is the stateless form of
// [NewBackOff], for callers that store the number of attempts.
func Delay(attempt int, initial, maxDelay time.Duration) time.Duration {
	doublings := max(attempt, 1) - 1
	if initial > maxDelay>>doublings {
		return maxDelay
	}
	return initial << doublings
}
