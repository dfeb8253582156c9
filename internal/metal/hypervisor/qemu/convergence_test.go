package qemu

import (
	"math"
	"testing"
	"time"
)

func TestMirrorPace(t *testing.T) {
	t.Parallel()
	const never = -1
	for _, tt := range []struct {
		name string
		// mib returns what has been sent and what is left after a number of seconds.
		mib        func(second int64) (sent, backlog int64)
		ready      bool
		wantSecond int64
	}{
		{"ready", func(int64) (int64, int64) { return 0, 0 }, true, 0},
		{"steady writes", func(s int64) (int64, int64) { return 3 * s, 2 }, false, 10},
		{"steady writes after a long copy", func(s int64) (int64, int64) { return 10 * s, max(200-10*s, 2) }, false, 26},
		{"scanning the disk", func(int64) (int64, int64) { return 0, 0 }, false, never},
		{"stalled near the end", func(s int64) (int64, int64) { return min(100*s, 500), max(530-100*s, 30) }, false, never},
		{"slowly falling behind", func(s int64) (int64, int64) { return 3 * s, s }, false, never},
		{"far behind", func(s int64) (int64, int64) { return 100 * s, 33 }, false, never},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			pace := mirrorPace{since: time.Unix(0, 0)}
			got := int64(never)
			for second := range int64(60) {
				sent, backlog := tt.mib(second)
				if pace.keepsUp(mirrorProgress{sent: sent << 20, total: (sent + backlog) << 20, ready: tt.ready}, time.Unix(second, 0)) {
					got = second
					break
				}
			}
			if got != tt.wantSecond {
				t.Errorf("keeps up after %d s, want %d", got, tt.wantSecond)
			}
		})
	}
}

func TestMirrorForecast(t *testing.T) {
	t.Parallel()
	const never = -1
	for _, tt := range []struct {
		name       string
		backlogMiB float64
		// copiedMiB returns what has been copied after a pause of a number of seconds.
		copiedMiB  func(second float64) float64
		wantSecond float64
	}{
		{"fast link", 950, func(s float64) float64 { return 100 * s }, never},
		{"far behind on a fast link", 1050, func(s float64) float64 { return 100 * s }, 2},
		{"slow link", 100, func(s float64) float64 { return 4 * s }, 2},
		{"slow link with large requests", 100, func(s float64) float64 { return math.Floor(s / 3) }, 6},
		{"stalled at first", 200, func(s float64) float64 { return max(100*(s-3), 0) }, never},
		{"stalled later", 350, func(s float64) float64 { return min(100*s, 200) }, never},
		{"stalled for a while", 500, func(s float64) float64 { return max(min(100*s, 200), 100*(s-8)) }, never},
		{"small backlog", 32, func(s float64) float64 { return s }, never},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			const sentBeforeMiB = 1000
			var forecast mirrorForecast
			got := float64(never)
			for pause := time.Duration(0); pause < switchOverTimeout; pause += progressInterval {
				sentMiB := sentBeforeMiB + min(tt.copiedMiB(pause.Seconds()), tt.backlogMiB)
				p := mirrorProgress{sent: int64(sentMiB) << 20, total: int64(sentBeforeMiB+tt.backlogMiB) << 20}
				if forecast.isTooSlow(p, time.Unix(0, 0).Add(pause)) {
					got = pause.Seconds()
					break
				}
			}
			if got != tt.wantSecond {
				t.Errorf("gives up after %g s, want %g", got, tt.wantSecond)
			}
		})
	}
}

func TestNextDowntimeLimit(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		name            string
		throttlePercent int
		dirtySyncs      int64
		limit, want     time.Duration
	}{
		{"partly throttled", 80, 1, time.Second, time.Second},
		{"within a pass", 99, 0, time.Second, time.Second},
		{"fully throttled", 99, 1, time.Second, 2 * time.Second},
		{"near the maximum", 99, 1, 2 * time.Second, 3 * time.Second},
	} {
		current := migrationInfo{ThrottlePercent: tt.throttlePercent}
		current.RAM.DirtySyncs = tt.dirtySyncs
		if got := nextDowntimeLimit(tt.limit, migrationInfo{}, current); got != tt.want {
			t.Errorf("%s: the limit is %s, want %s", tt.name, got, tt.want)
		}
	}
}
