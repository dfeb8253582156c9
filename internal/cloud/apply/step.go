package apply

import "time"

// Step tracks a change to a running machine until the machine is healthy again. It is stored before
// the request is sent, so that the change resumes after a server crash.
type Step struct {
	Slot    string `json:"slot"`
	Machine string `json:"machine"`
	// Kind is upgrade, components or configure. Target is the desired version or configuration
	// digest.
	Kind   string    `json:"kind"`
	Target string    `json:"target"`
	Since  time.Time `json:"since"`
	// Draining is true while the request waits for the machine to be drained.
	Draining bool `json:"draining,omitempty"`
	// Sent is when the machine accepted the request, or zero if that is unconfirmed.
	Sent time.Time `json:"sent,omitzero"`
	// Reboots is true if the change needs a reboot. BootID is the boot ID before the change.
	Reboots bool   `json:"reboots,omitempty"`
	BootID  string `json:"bootId,omitempty"`
	// Serving is true if the machine's API server was ready before the change, and so must be again.
	Serving bool `json:"serving,omitempty"`
	// Settle is how long the machine must stay healthy. Zero selects the default.
	Settle time.Duration `json:"settle,omitempty"`
	// Error is the last failure. The step is retried at RetryAt.
	Error    string    `json:"error,omitempty"`
	Failures int       `json:"failures,omitempty"`
	RetryAt  time.Time `json:"retryAt,omitzero"`
}

// StepOf returns the machine's step, or nil.
func (rec *Record) StepOf(machine string) *Step {
	for i := range rec.Steps {
		if rec.Steps[i].Machine == machine {
			return &rec.Steps[i]
		}
	}
	return nil
}
