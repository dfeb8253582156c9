package flow

import (
	"errors"
	"testing"
	"time"
)

func TestBackoff(t *testing.T) {
	for _, c := range []struct {
		cause string
		state redelivery
		want  time.Duration
	}{
		{"deadlock detected", redelivery{suspect: true, attempts: 2}, 2 * minBackoff},
		{"deadlock detected", redelivery{suspect: true, overtaken: true, attempts: 2}, 2 * minSuspectBackoff},
		{"failed assignment", redelivery{suspect: true, attempts: 1}, minSuspectBackoff},
		{"failed assignment", redelivery{suspect: true, attempts: 100}, maxBackoff},
		{"failed assignment", redelivery{attempts: 1}, minBackoff},
	} {
		c.state.failures = []outcome{{err: errors.New(c.cause)}}
		if got := c.state.backoff(); got != c.want {
			t.Errorf("%s, attempt %d: backoff = %s, want %s", c.cause, c.state.attempts, got, c.want)
		}
	}
}
