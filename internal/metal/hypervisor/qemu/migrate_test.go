package qemu

import (
	"errors"
	"testing"
	"time"

	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/bubble"
)

func TestStalledSwitchOverAllowsAnotherDestination(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		unresponsive := newMachine("", "", &process{}, time.Hour, nil)
		pausedAt := time.Now().Add(-time.Second)
		err := unresponsive.switchOver(t.Context(), []mirror{{name: "mirror"}}, pausedAt)
		if pause := time.Since(pausedAt); pause != switchOverTimeout {
			t.Errorf("the pause took %s, want %s", pause, switchOverTimeout)
		}
		if err == nil || errors.Is(err, vm.ErrLiveTimeout) {
			t.Errorf("error = %v, want an ordinary failure", err)
		}
	})
}
