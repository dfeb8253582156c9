package removal

import (
	"errors"
	"fmt"
	"testing"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/drain"
)

func TestBlockersReason(t *testing.T) {
	draining := fmt.Errorf("%w: waiting for pods", drain.ErrDraining)
	for name, c := range map[string]struct {
		causes []error
		want   BlockerReason
	}{
		"resets":                {[]error{fmt.Errorf("power off machine: %w", errResetting), errWorkersFirst}, Resetting},
		"a drain and a reset":   {[]error{draining, errResetting}, Draining},
		"one has another cause": {[]error{errResetting, errors.New("no quorum"), draining}, Blocked},
		"only the text matches": {[]error{errors.New(errResetting.Error())}, Blocked},
	} {
		var list Blockers
		for _, cause := range c.causes {
			list = append(list, newBlocker(&cloud.Machine{}, cause))
		}
		if got := list.Reason(); got != c.want {
			t.Errorf("%s: reason = %d, want %d", name, got, c.want)
		}
	}
}
