package qemu

import "time"

const (
	// A mirror whose backlog stays within maxMirrorBacklogBytes for mirrorSettleTime may be keeping up with the guest.
	maxMirrorBacklogBytes = 32 << 20
	mirrorSettleTime      = 10 * time.Second

	// maxMirrorPause is the longest pause that is planned for mirrors that have fallen behind.
	maxMirrorPause = 10 * time.Second
	// mirrorSampleTime is how long it takes to measure their speed.
	mirrorSampleTime = 2 * time.Second

	initialDowntimeLimit = 100 * time.Millisecond
	// maxDowntimeLimit is well below the timeout of QMP commands, because QEMU answers none during the last copy.
	maxDowntimeLimit = 3 * time.Second
	// maxThrottlePercent is the largest share of time for which auto-converge stops the vCPUs.
	maxThrottlePercent = 99
)

// mirrorPace reports whether a mirror keeps up with the guest. QEMU reports a mirror as ready only at a moment when it
// has nothing left to copy. If the guest never stops writing, that moment does not come before the guest is paused.
type mirrorPace struct {
	// since is when the backlog was last too large, and sentBefore is the number of bytes sent until then.
	since      time.Time
	sentBefore int64
}

// keepsUp records the mirror's progress, and reports whether the migration can go on.
func (m *mirrorPace) keepsUp(p mirrorProgress, now time.Time) bool {
	backlog := p.backlog()
	if backlog > maxMirrorBacklogBytes {
		m.since = now
		m.sentBefore = p.sent
	}
	hasSettled := now.Sub(m.since) >= mirrorSettleTime
	// A small backlog is not enough: the mirror may be stalled, or may not yet know how much it has to copy.
	const minSentPerBacklog = 4
	outpacesBacklog := p.sent-m.sentBefore > minSentPerBacklog*backlog
	return p.ready || (hasSettled && outpacesBacklog)
}

// mirrorForecast estimates how long the mirrors of a paused guest will take.
type mirrorForecast struct {
	deadline time.Time
	// start is the time of the first sample, and sentBefore is the number of bytes sent until then.
	start      time.Time
	sentBefore int64
}

// isTooSlow records the mirrors' progress, and reports whether they will miss the deadline at their speed so far.
func (f *mirrorForecast) isTooSlow(p mirrorProgress, now time.Time) bool {
	if f.start.IsZero() {
		f.start = now
		f.sentBefore = p.sent
	}
	elapsed := now.Sub(f.start)
	sent := p.sent - f.sentBefore
	// A stall may end at any moment, and the time for a small backlog depends more on latency than on speed.
	isPredictable := elapsed >= mirrorSampleTime && sent > 0 && p.backlog() > maxMirrorBacklogBytes
	if !isPredictable {
		return false
	}
	bytesPerSecond := float64(sent) / elapsed.Seconds()
	return float64(p.backlog()) > bytesPerSecond*f.deadline.Sub(now).Seconds()
}

// nextDowntimeLimit returns the time that QEMU may plan to spend copying memory while the guest is paused.
// A fully throttled guest is of no more use than a paused one, so the limit doubles whenever QEMU has
// collected the changed pages of such a guest and still cannot finish.
func nextDowntimeLimit(limit time.Duration, previous, current migrationInfo) time.Duration {
	if current.ThrottlePercent < maxThrottlePercent || current.RAM.DirtySyncs == previous.RAM.DirtySyncs {
		return limit
	}
	return min(2*limit, maxDowntimeLimit)
}
