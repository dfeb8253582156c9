package hub

import "time"

// RolloutAnalysis sets how a rollout compares a node's messages before and after it changes the node.
type RolloutAnalysis struct {
	Disabled                bool    `json:"disabled,omitempty" doc:"Turns the comparison off. Any problem that a node reports then counts as a failure."`
	MaxErrorIncreasePercent float64 `json:"maxErrorIncreasePercent,omitempty" doc:"Percentage points by which the share of failed messages may rise, beyond random variation. Defaults to 0; 100 allows any rise."`
	MinThroughputPercent    *int    `json:"minThroughputPercent,omitempty" doc:"The rollout halts if a node receives or delivers less than this percentage of what it did before. Defaults to 25; 0 allows any drop."`
	MinMessages             int     `json:"minMessages,omitempty" doc:"Number of messages after which a node can pass. If it is unset, a node needs 100 messages, or 3 messages and 30 seconds."`
	MaxWaitSeconds          int     `json:"maxWaitSeconds,omitempty" doc:"How long to wait for enough messages on each node. Defaults to 180."`
	WarmUpSeconds           int     `json:"warmUpSeconds,omitempty" doc:"How long a new run may receive nothing before the rollout halts. Defaults to 20. If it is set, the wait for enough messages is at least twice as long."`
}

// RolloutComparison holds the figures behind the verdict on one node.
type RolloutComparison struct {
	Node    string      `json:"node" doc:"Name of the node."`
	Verdict Verdict     `json:"verdict" enum:"pending,passed,inconclusive,errors_increased,throughput_dropped" doc:"Result of the comparison. An inconclusive one lets the node pass."`
	Message string      `json:"message" doc:"Human-readable reason for the verdict."`
	Before  FlowFigures `json:"before" doc:"The messages before the rollout changed the node."`
	After   FlowFigures `json:"after" doc:"The messages of the new run."`
}

// Verdict is the result of a [RolloutComparison].
type Verdict string

// Values of [Verdict]. The last two are also values of [RolloutProblem.Reason].
const (
	VerdictPending           Verdict = "pending"
	VerdictPassed            Verdict = "passed"
	VerdictInconclusive      Verdict = "inconclusive"
	VerdictErrorsIncreased   Verdict = "errors_increased"
	VerdictThroughputDropped Verdict = "throughput_dropped"
)

// FlowFigures counts the messages of a stream during a period.
type FlowFigures struct {
	Seconds           float64 `json:"seconds" doc:"Length of the period."`
	Received          int64   `json:"received" doc:"Messages that the inputs received."`
	Delivered         int64   `json:"delivered" doc:"Messages that were delivered without an unhandled error."`
	Filtered          int64   `json:"filtered" doc:"Messages that the config dropped on purpose."`
	Failed            int64   `json:"failed" doc:"Messages that failed."`
	ReceivedPerSecond float64 `json:"receivedPerSecond" doc:"The input rate that is compared. Before a change, it is the sustained rate, which ignores peaks."`
}

// Finished returns the number of messages whose outcome is known.
func (f FlowFigures) Finished() int64 { return f.Delivered + f.Filtered + f.Failed }

// RolloutAcceptance records that an operator accepted a halt.
type RolloutAcceptance struct {
	Reason string    `json:"reason" doc:"The reason of the halt."`
	Time   time.Time `json:"time" doc:"When it was accepted. A node that is lost later halts the rollout again."`
}
