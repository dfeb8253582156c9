package lease

import (
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/bubble"
)

func TestStepDownsAreLimited(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		var s StepDowns
		for _, step := range []struct {
			name  string
			after time.Duration
			epoch int64
			want  bool
		}{
			{"the first time", 0, 1, true},
			{"soon after another has led", stepDownPause / 2, 3, false},
			{"later in that term", stepDownPause / 2, 3, true},
			{"after no other has taken over", lonePause / 2, 4, false},
			{"much later in that term", lonePause / 2, 4, true},
		} {
			<-time.After(step.after)
			if got := s.Allow(step.epoch); got != step.want {
				t.Errorf("%s: got %t, want %t", step.name, got, step.want)
			}
		}
	})
}
