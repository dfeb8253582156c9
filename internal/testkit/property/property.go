// Package property runs property-based tests.
package property

import (
	"flag"
	"sync"
	"testing"

	"pgregory.net/rapid"
)

// Check is like [rapid.Check], but uses a fixed seed under -short so that failures are
// reproducible. -rapid.seed takes precedence.
func Check(t *testing.T, prop func(*rapid.T)) {
	t.Helper()
	if testing.Short() {
		once.Do(fixSeed)
	}
	rapid.Check(t, prop)
}

var once sync.Once

func fixSeed() {
	if f := flag.Lookup("rapid.seed"); f.Value.String() == f.DefValue {
		_ = f.Value.Set("1")
	}
}
