package retry

import (
	"math"
	"testing"
	"time"
)

func TestDelay(t *testing.T) {
	for attempt, want := range map[int]float64{0: 1, 1: 1, 2: 2, 6: 32, 7: 60, 64: 60, math.MaxInt: 60} {
		if got := Delay(attempt, time.Second, time.Minute); got.Seconds() != want {
			t.Errorf("Delay(%d) = %v, want %vs", attempt, got, want)
		}
	}
}

func TestBackOffMatchesDelay(t *testing.T) {
	b := NewBackOff(time.Second, time.Minute)
	for attempt := 1; attempt < 100; attempt++ {
		if got, want := b.NextBackOff(), Delay(attempt, time.Second, time.Minute); got != want {
			t.Fatalf("attempt %d: got %v, want %v", attempt, got, want)
		}
	}
}
