package cloud

import (
	"cmp"
	"time"
)

// Limits of DrainPolicy.TimeoutSeconds.
const (
	DefaultDrainTimeoutSeconds = 600
	MaxDrainTimeoutSeconds     = 30 * 24 * 3600
)

// DrainPolicy controls how pods are evicted before a machine is rebooted or removed.
type DrainPolicy struct {
	Disabled       bool `json:"disabled,omitempty" doc:"Reboot and remove machines without draining them. It also ends the drains in progress."`
	TimeoutSeconds int  `json:"timeoutSeconds,omitempty" doc:"How long to wait for a machine's pods. After that the drain is reported as a halt, and goes on trying. The machine is not disrupted without an override. Defaults to 600; at most 30 days."`
}

// Timeout returns the effective timeout.
func (p DrainPolicy) Timeout() time.Duration {
	return time.Duration(cmp.Or(p.TimeoutSeconds, DefaultDrainTimeoutSeconds)) * time.Second
}

// DrainPhase is the progress of a drain.
type DrainPhase string

// Drain phases.
const (
	DrainEvicting    DrainPhase = "evicting"
	DrainFinished    DrainPhase = "finished"
	DrainUncordoning DrainPhase = "uncordoning"
)

// Drain tracks a machine's Node from before it is cordoned until it is uncordoned.
type Drain struct {
	Phase      DrainPhase `json:"phase" doc:"One of evicting, finished or uncordoning."`
	Node       string     `json:"node" doc:"The name of the Kubernetes Node."`
	StartedAt  time.Time  `json:"startedAt" doc:"When the drain began."`
	FinishedAt *time.Time `json:"finishedAt,omitempty" doc:"When the reboot or removal was allowed to proceed."`
	Message    string     `json:"message,omitempty" doc:"What the drain is waiting for, or why it finished without evicting every pod."`
	Blocked    HaltReason `json:"blocked,omitempty" doc:"DrainBlocked or APIUnreachable while the drain is one of the tenant's status.halts."`
}

// In reports whether the drain is in the given phase. d may be nil.
func (d *Drain) In(phase DrainPhase) bool { return d != nil && d.Phase == phase }
