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
	// mirrorStallTime is the time without progress after which they count as stalled.
	mirrorStallTime = time.Second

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

// mirrorForecast estimates how long the mirrors of a paused guest will take. It counts at most mirrorStallTime
// of each stall, because a stall may end at any moment, and says nothing about the guest.
type mirrorForecast struct {
	// elapsed is the time from the first sample to advancedAt, with stalls shortened in that way.
	elapsed time.Duration
	// firstSent and lastSent are the bytes sent at the first sample and at the last one, which was reached at advancedAt.
	firstSent, lastSent int64
	advancedAt          time.Time
}

// isTooSlow records the mirrors' progress, and reports whether they will exceed maxMirrorPause at their speed so far.
func (f *mirrorForecast) isTooSlow(p mirrorProgress, now time.Time) bool {
	if f.advancedAt.IsZero() {
		f.firstSent = p.sent
		f.lastSent = p.sent
		f.advancedAt = now
	}
	if p.sent == f.lastSent {
		return false
	}
	f.elapsed += min(now.Sub(f.advancedAt), mirrorStallTime)
	f.lastSent = p.sent
	f.advancedAt = now
	// The time for a small backlog depends more on latency than on speed.
	isPredictable := f.elapsed >= mirrorSampleTime && p.backlog() > maxMirrorBacklogBytes
	if !isPredictable {
		return false
	}
	bytesPerSecond := float64(p.sent-f.firstSent) / f.elapsed.Seconds()
	return float64(p.backlog()) > bytesPerSecond*(maxMirrorPause-f.elapsed).Seconds()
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
