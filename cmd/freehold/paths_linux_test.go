package main

import (
	"testing"

	"freehold.dev/freehold/internal/kernel/settings"
	"freehold.dev/freehold/internal/testkit/pathtest"
)

func TestPathFlagsAreResolved(t *testing.T) {
	for _, cmd := range serverCommands() {
		pathtest.CheckFlags(t, cmd, settings.IsPath)
	}
}
