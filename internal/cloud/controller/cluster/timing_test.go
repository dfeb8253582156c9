package cluster

import (
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/bubble"
)

func TestNormalProbesStartOnATick(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		timing := Timing{}.WithDefaults()
		for range 100 {
			<-time.After(37 * time.Millisecond)
			wait := timing.NextProbe(false, 0)
			due := time.Now().Add(wait)
			if due.Nanosecond() != 0 || wait < 7*time.Second || wait > 12*time.Second {
				t.Fatalf("next probe in %v, at %v; want a whole second in 7s to 12s", wait, due)
			}
		}
	})
}
