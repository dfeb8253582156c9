// Package bubble runs tests in virtual time.
package bubble

import (
	"runtime"
	"testing"
	"testing/synctest"
)

// Test is like [synctest.Test], but runs f on one CPU. It panics in a parallel test.
//
// The timers of a bubble share one race detector context, and a timer that is already due fires on
// the calling thread. Two threads doing so at once crash the process: https://go.dev/issue/78156.
// Until that is fixed, the goroutines of f interleave but never run simultaneously.
func Test(t *testing.T, f func(*testing.T)) {
	t.Helper()
	t.Setenv("GOMAXPROCS", "1") // Rejects parallel tests, which would undo each other's limit.
	previous := runtime.GOMAXPROCS(1)
	defer runtime.GOMAXPROCS(previous)
	synctest.Test(t, f) //nolint:forbidigo // This is the wrapper.
}
