package main

import (
	"testing"

	"freehold.dev/freehold/internal/kernel/settings"
	"freehold.dev/freehold/internal/testkit/pathtest"
)

func TestPathFlagsAreResolved(t *testing.T) {
	pathtest.CheckFlags(t, rootCommand(), settings.IsPath)
}
