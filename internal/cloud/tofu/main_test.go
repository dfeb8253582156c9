package tofu

import (
	"context"
	"os"
	"testing"

	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest/fakeprovider"
)

// TestMain lets the test binary act as the supervisor.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == "tofu-run" {
		os.Exit(RunMain(context.Background(), os.Args[2:], fakeProviders))
	}
	os.Exit(tofutest.Run(m))
}

var fakeProviders = Providers{tofutest.Address: fakeprovider.New}
