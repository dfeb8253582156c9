// Package wait lets tests wait for a condition. A wait that times out fails the test and prints the
// last state it saw. Inside a [testing/synctest] bubble, waits take virtual time.
package wait

import (
	"bytes"
	"encoding/json"
	"fmt"
	"time"
)

// TB is the part of [testing.TB] that a wait uses.
type TB interface {
	Helper()
	Fatalf(format string, args ...any)
}

// Until polls observe until it reports true, and returns the state it observed then. It fails the
// test after [Timeout]. what names the condition, as in "tenant prod is active".
func Until[T any](t TB, what string, observe func() (state T, ok bool)) T {
	t.Helper()
	return Within(t, Timeout, what, observe)
}

// Within is [Until] with an explicit timeout, for virtual time and for work that takes minutes by
// design. It is not a remedy for a flaky test.
func Within[T any](t TB, timeout time.Duration, what string, observe func() (state T, ok bool)) T {
	t.Helper()
	start := time.Now()
	for {
		// Read the clock first, so that a stalled process observes once more before it fails.
		elapsed := time.Since(start)
		state, ok := observe()
		if ok {
			return state
		}
		if elapsed >= timeout {
			t.Fatalf("timed out after %s waiting for: %s\nlast state: %s", timeout, what, format(state))
			return state
		}
		// Back off, so that a long wait leaves the CPU to the code under test.
		<-time.After(min(time.Millisecond+elapsed/10, 100*time.Millisecond))
	}
}

// NoError is [Until] for a check whose error describes the state.
func NoError(t TB, what string, check func() error) {
	t.Helper()
	_ = Until(t, what, func() (error, bool) { //nolint:revive,staticcheck // The error is the state.
		err := check()
		return err, err == nil
	})
}

// Receive returns the next value from c, or the zero value if c is closed. It fails the test after
// [Timeout].
func Receive[T any](t TB, what string, c <-chan T) (value T) {
	t.Helper()
	select {
	case value = <-c:
	case <-time.After(Timeout):
		t.Fatalf("timed out after %s waiting for: %s", Timeout, what)
	}
	return value
}

// format prefers JSON, because fmt prints nested pointers as addresses. It falls back to fmt
// when JSON shows no field names, as for unexported fields.
func format(state any) string {
	switch state.(type) {
	case string, []byte, error, fmt.Stringer:
		return fmt.Sprintf("%s", state)
	}
	if text, err := json.Marshal(state); err == nil && bytes.ContainsRune(text, '"') {
		return string(text)
	}
	return fmt.Sprintf("%+v", state)
}
