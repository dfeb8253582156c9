package agent

import (
	"bytes"
	"log/slog"
	"strings"
	"syscall"
	"testing"

	agentapi "freehold.dev/freehold/client/agent"
)

// A server that returns with another key has been down first, as after the restore of an earlier backup.
func TestUntrustedServerIsLoggedAfterOutage(t *testing.T) {
	var log bytes.Buffer
	l := &link{network: Network{RetryMin: 1, RetryMax: 1}, logger: slog.New(slog.NewTextHandler(&log, nil))}
	for _, cause := range []error{syscall.ECONNREFUSED, &agentapi.FingerprintError{Want: "aa", Got: "bb"}} {
		for range 2 {
			l.recordResult(t.Context(), &agentapi.ConnectError{Server: "https://hub", Err: cause})
		}
	}
	for _, cause := range []string{"connection refused", "is not trusted"} {
		if count := strings.Count(log.String(), cause); count != 1 {
			t.Errorf("%q was logged %d times, want once:\n%s", cause, count, &log)
		}
	}
}
