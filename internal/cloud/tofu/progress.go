package tofu

import (
	"encoding/json"
	"slices"
	"time"

	tfjson "github.com/hashicorp/terraform-json"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// Progress is a snapshot of a run. It contains no secrets.
type Progress struct {
	Phase Phase  `json:"phase,omitempty"`
	Stage string `json:"stage,omitempty"`
	// Plan totals the changes of all stages planned so far.
	Plan      cloudv1.PlanSummary `json:"plan"`
	Resources []Resource          `json:"resources,omitempty"`
	Updated   time.Time           `json:"updated,omitzero"`
}

// Resource is the progress of one resource.
type Resource struct {
	Address string `json:"address"`
	// Action is create, update, delete or replace.
	Action string `json:"action"`
	// State is pending, running, done or failed.
	State    string        `json:"state"`
	Started  time.Time     `json:"started,omitzero"`
	Duration time.Duration `json:"duration,omitempty"` // set once finished
}

// line is a subset of one line of tofu's -json output.
type line struct {
	Type   string `json:"type"`
	Change *struct {
		Resource resourceAddr `json:"resource"`
		Action   string       `json:"action"`
	} `json:"change"`
	Hook *struct {
		Resource resourceAddr `json:"resource"`
		Action   string       `json:"action"`
	} `json:"hook"`
	Changes *struct {
		Add       int    `json:"add"`
		Change    int    `json:"change"`
		Remove    int    `json:"remove"`
		Forget    int    `json:"forget"`
		Operation string `json:"operation"`
	} `json:"changes"`
	Diagnostic *diagnostic `json:"diagnostic"`
}

type diagnostic struct {
	tfjson.Diagnostic
	Address string `json:"address"`
}

type resourceAddr struct {
	Addr string `json:"addr"`
}

// observe applies one line of output and reports whether the progress changed.
func (p *Progress) observe(l line, now time.Time) bool {
	switch {
	case l.Type == "planned_change" && l.Change != nil && p.Phase == PhasePlanning:
		if l.Change.Action == "noop" || l.Change.Action == "read" {
			return false
		}
		p.resource(l.Change.Resource.Addr, l.Change.Action).State = "pending"
	case l.Type == "change_summary" && l.Changes != nil && l.Changes.Operation == "plan":
		p.Plan.Add += l.Changes.Add
		p.Plan.Change += l.Changes.Change
		p.Plan.Destroy += l.Changes.Remove
	case l.Hook != nil && l.Hook.Action == "read":
		return false
	case l.Type == "apply_start" && l.Hook != nil:
		r := p.resource(l.Hook.Resource.Addr, l.Hook.Action)
		r.State = "running"
		r.Started = now
	case (l.Type == "apply_complete" || l.Type == "apply_errored") && l.Hook != nil:
		r := p.resource(l.Hook.Resource.Addr, l.Hook.Action)
		r.State = "done"
		if l.Type == "apply_errored" {
			r.State = "failed"
		}
		if !r.Started.IsZero() {
			r.Duration = now.Sub(r.Started)
		}
	default:
		return false
	}
	p.Updated = now
	return true
}

// OnlyUpdates reports whether every change was an in-place update.
func (p *Progress) OnlyUpdates() bool {
	return !slices.ContainsFunc(p.Resources, func(r Resource) bool { return r.Action != "update" })
}

// failUnfinished marks the resources that were still running when tofu exited as failed.
func (p *Progress) failUnfinished() {
	for i := range p.Resources {
		if r := &p.Resources[i]; r.State == "running" {
			r.State = "failed"
		}
	}
}

// resource returns the entry for addr, adding one if necessary, and records its action.
func (p *Progress) resource(addr, action string) *Resource {
	i := slices.IndexFunc(p.Resources, func(r Resource) bool { return r.Address == addr })
	if i < 0 {
		p.Resources = append(p.Resources, Resource{Address: addr})
		i = len(p.Resources) - 1
	}
	r := &p.Resources[i]
	// A planned replacement is executed as a separate delete and create.
	if r.Action != "replace" {
		r.Action = action
	}
	return r
}

// parseLine parses a line of tofu's -json output. ok is false for any other text.
func parseLine(raw []byte) (l line, ok bool) {
	err := json.Unmarshal(raw, &l)
	return l, err == nil && l.Type != ""
}
