package presence

import (
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

const (
	// maxPeriods covers about 15 minutes of heartbeats, in 2.5 KiB.
	maxPeriods = 64
	// minPeriodSeconds is the length up to which a period absorbs further reports, so that a burst
	// of changes does not displace the history.
	minPeriodSeconds = 10
	// maxAge limits the history of a node that has stopped reporting.
	maxAge = 20 * time.Minute
	// maxCPUSeconds keeps an absurd report from overflowing to infinity, which JSON cannot encode.
	maxCPUSeconds = 1e9
)

// period is a stream's activity during one interval. It is compact, because a fleet has millions of them.
type period struct {
	end                        int64 // Unix milliseconds
	seconds                    float32
	input, output, errors, cpu float32
	memoryKiB                  float32
	failing                    bool
}

// history holds up to maxPeriods periods, oldest first.
type history []period

func (h *history) add(p period) {
	n := len(*h)
	// Merge p into the last period if that is still short, unless there is a gap between them. After a
	// gap in the reports, p has no length and a later end.
	if n > 0 && (*h)[n-1].seconds < minPeriodSeconds && (p.seconds > 0 || p.end == (*h)[n-1].end) {
		last := &(*h)[n-1]
		*last = period{
			end: p.end, seconds: last.seconds + p.seconds, memoryKiB: p.memoryKiB, failing: last.failing || p.failing,
			input: last.input + p.input, output: last.output + p.output, errors: last.errors + p.errors, cpu: last.cpu + p.cpu,
		}
		return
	}
	if n == maxPeriods {
		// Drop the oldest period.
		copy(*h, (*h)[1:])
		*h = (*h)[:n-1]
	}
	*h = append(*h, p)
}

// points returns the recent periods that are long enough to have meaningful rates.
func (h *history) points(now time.Time) []hubv1.MetricsPoint {
	var points []hubv1.MetricsPoint
	for _, p := range *h {
		end := time.UnixMilli(p.end).UTC()
		seconds := float64(p.seconds)
		if seconds < 1 || now.Sub(end) > maxAge {
			continue
		}
		const maxMemoryKiB = 1 << 40 // keeps the conversion to bytes from overflowing
		memoryBytes := int64(min(p.memoryKiB, maxMemoryKiB)) << 10
		points = append(points, hubv1.MetricsPoint{
			Time: end, Seconds: seconds, Failing: p.failing, MemoryBytes: memoryBytes, CPUCores: float64(p.cpu) / seconds,
			InputPerSecond: float64(p.input) / seconds, OutputPerSecond: float64(p.output) / seconds, ErrorsPerSecond: float64(p.errors) / seconds,
		})
	}
	return points
}
