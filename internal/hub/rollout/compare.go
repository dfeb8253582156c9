package rollout

import (
	"cmp"
	"fmt"
	"math"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
)

// Defaults of spec.analysis.
const (
	defaultMinThroughputPercent = 25
	defaultMinMessages          = 100
	defaultMaxWaitSeconds       = 180
)

const (
	// fewestMessages is the smallest count that is more than a coincidence. By default, a slow stream
	// needs only that many messages once it has run for slowStreamSeconds.
	fewestMessages    = 3
	slowStreamSeconds = 30
	// fewestExpected is how many messages must have been expected before their absence means anything.
	fewestExpected = 10
	// warmUpSeconds lets a run connect, join its consumer group and report its problems.
	warmUpSeconds = 20
	// errorDrift is the factor by which the share of bad input may change by itself.
	errorDrift = 1.25
	// significant is the value of the G statistic that chance exceeds less than once in 1,000 times.
	significant = 10.83
)

// comparison judges the messages of a new run by those of the run that it replaced.
type comparison struct {
	hubv1.RolloutAnalysis
	before hub.TrafficProfile
	after  hubv1.FlowFigures
	// quietSeconds is how long the new run has received nothing.
	quietSeconds float64
	// inFlight is how many messages it is processing, batching or writing.
	inFlight int64
	// interrupted means that its input has paused for a reason other than the version.
	interrupted bool
	// final means that the new run was a job and has completed.
	final bool
}

// verdict returns the result and its reason.
func (c *comparison) verdict() (hubv1.Verdict, string) {
	if c.errorsIncreased() {
		return hubv1.VerdictErrorsIncreased, fmt.Sprintf("%d of %d messages failed (%.3g%%), compared with %d of %d (%.3g%%) before",
			c.after.Failed, c.after.Finished(), 100*failedShare(c.after), c.before.Failed, c.before.Finished(), 100*failedShare(c.before.FlowFigures))
	}
	if c.starved() {
		return hubv1.VerdictThroughputDropped, fmt.Sprintf("it receives %.2f messages per second, compared with %.2f before; "+
			"if its input needs more than %ds to start, raise spec.analysis.warmUpSeconds",
			c.after.ReceivedPerSecond, c.before.ReceivedPerSecond, c.inputWarmUpSeconds())
	}
	handled := c.after.Finished()
	if handled == 0 && c.expired() {
		handled = c.after.Received // until now, they may have been waiting for a batch to fill
	}
	expectedOut := float64(handled) * share(c.before.Delivered, c.before.Finished())
	fewDelivered := c.tooFew(c.after.Delivered, expectedOut)
	noneDelivered := c.expired() && c.after.Delivered == 0 && expectedOut >= fewestMessages
	enoughExpected := expectedOut >= fewestExpected || noneDelivered
	if fewDelivered && enoughExpected && (c.discards() || c.expired()) {
		return hubv1.VerdictThroughputDropped, fmt.Sprintf("it delivered %d of %d messages, compared with %d of %d before",
			c.after.Delivered, handled, c.before.Delivered, c.before.Finished())
	}

	warm := c.after.Seconds >= warmUpSeconds || c.expired()
	hasBaseline := c.before.Finished() > 0
	moreErrors := c.excessFailures() > errorDrift*failedShare(c.before.FlowFigures)*float64(c.after.Finished())
	unreported := c.after.Failed > 0 && !warm // the node may yet report the failures as uncaught
	// The totals of a run look normal for a while if it has received a backlog and nothing since.
	missed := c.before.ReceivedPerSecond * (c.quietSeconds - c.before.GapSeconds)
	driedUp := !c.final && missed >= fewestExpected && c.tooFew(0, missed)
	doubtful := driedUp || c.fewReceived() || fewDelivered || moreErrors || unreported
	switch {
	case !hasBaseline && (warm || !moreErrors):
		return c.inconclusive("there are no earlier messages to compare with")
	case !doubtful && c.enoughMessages():
		return hubv1.VerdictPassed, "errors and throughput are within the limits"
	case !doubtful && c.before.ReceivedPerSecond == 0 && c.after.Received == 0:
		return c.inconclusive("the stream is idle, as it was before")
	case c.expired():
		return c.inconclusive("too few messages arrived in time")
	}
	return hubv1.VerdictPending, "waiting for more messages"
}

// inconclusive returns that verdict with the reason, unless the run has not seen a single message.
func (c *comparison) inconclusive(reason string) (hubv1.Verdict, string) {
	if c.after.Received == 0 && c.after.Finished() == 0 {
		reason = "there was no traffic to judge by: the new run received no messages"
	}
	return hubv1.VerdictInconclusive, reason
}

func (c *comparison) expectedIn() float64 { return c.before.ReceivedPerSecond * c.after.Seconds }

func (c *comparison) fewReceived() bool {
	return !c.final && c.tooFew(c.after.Received, c.expectedIn())
}

// inputWarmUpSeconds returns how long the new run may take to receive its first message.
func (c *comparison) inputWarmUpSeconds() int {
	return min(cmp.Or(c.WarmUpSeconds, warmUpSeconds), maxWaitSeconds(c.RolloutAnalysis))
}

// starved reports whether the new run has received too little for longer than its start or a pause explains.
func (c *comparison) starved() bool {
	wait := float64(c.inputWarmUpSeconds())
	if c.after.Received > 0 {
		wait *= 2 // the input works, but may have started late or have an outage that is not reported yet
	}
	waited := (c.after.Seconds >= wait && !c.interrupted) || c.expired()
	return c.fewReceived() && waited && c.expectedIn() >= fewestExpected && c.after.Seconds >= 2*c.before.GapSeconds
}

// discards reports whether the new run would deliver too little even if it delivered every message that
// it still holds. A filtered message finishes at once, while the others may wait in a batch or a buffer.
func (c *comparison) discards() bool {
	// An input that merges messages finishes fewer than it receives.
	due := float64(c.after.Received) * min(1, share(c.before.Finished(), c.before.Received))
	held := max(0, c.inFlight, int64(due)-c.after.Finished())
	expected := float64(c.after.Finished()+held) * share(c.before.Delivered, c.before.Finished())
	return c.tooFew(c.after.Delivered+held, expected)
}

// maxWaitSeconds returns how long to wait for messages: at least twice the configured warm-up.
func maxWaitSeconds(a hubv1.RolloutAnalysis) int {
	return max(cmp.Or(a.MaxWaitSeconds, defaultMaxWaitSeconds), 2*a.WarmUpSeconds)
}

// expired reports whether the wait for more messages is over. It is short if few are expected anyway.
func (c *comparison) expired() bool {
	wait := float64(maxWaitSeconds(c.RolloutAnalysis))
	if c.before.ReceivedPerSecond*wait < 1 && c.MinMessages == 0 && c.after.Received == c.after.Finished() {
		wait = min(wait, slowStreamSeconds)
	}
	return c.final || c.after.Seconds >= wait
}

func (c *comparison) enoughMessages() bool {
	if c.MinMessages == 0 && c.after.Seconds >= slowStreamSeconds {
		return c.after.Finished() >= fewestMessages
	}
	return c.after.Finished() >= int64(cmp.Or(c.MinMessages, defaultMinMessages))
}

func (c *comparison) tooFew(count int64, expected float64) bool {
	percent := *cmp.Or(c.MinThroughputPercent, new(defaultMinThroughputPercent))
	return float64(count) < expected*float64(percent)/100
}

// excessFailures returns the failed messages of the new run, less those that the spec allows.
func (c *comparison) excessFailures() float64 {
	return float64(c.after.Failed) - float64(c.after.Finished())*c.MaxErrorIncreasePercent/100
}

// errorsIncreased reports whether more messages fail than the earlier share and chance explain.
func (c *comparison) errorsIncreased() bool {
	failed := c.excessFailures()
	switch {
	case failed <= 0 || c.before.Finished() == 0:
		return false
	case c.before.Failed == 0:
		// Only one or two failures among many messages pass as bad luck.
		const rare = 0.01
		return failed >= fewestMessages || (c.expired() && failed > rare*float64(c.after.Finished()))
	case c.after.Failed == c.after.Finished() && failed >= 2*fewestExpected:
		return true // however bad the earlier version was
	}
	// This is a G-test of how the failures are divided between the two runs.
	earlier := float64(c.before.Failed)
	weight := errorDrift * float64(c.after.Finished())
	expected := (failed + earlier) * weight / (weight + float64(c.before.Finished()))
	g := 2 * (failed*math.Log(failed/expected) + earlier*math.Log(earlier/(failed+earlier-expected)))
	return failed > expected && g > significant
}

func share(part, whole int64) float64 { return float64(part) / float64(max(whole, 1)) }

func failedShare(f hubv1.FlowFigures) float64 { return share(f.Failed, f.Finished()) }

func mostlyFailed(f hubv1.FlowFigures) bool { return 2*f.Failed > f.Finished() }
