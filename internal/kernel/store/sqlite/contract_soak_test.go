//go:build integration && soak

//soak:part server-faults

package sqlite_test

import (
	"testing"

	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/kernel/store/storetest"
)

// TestManyCrashes is TestContract/Crashes at full size.
func TestManyCrashes(t *testing.T) { storetest.RunCrashes(t, backend(sqlite.Options{}), 200) }
