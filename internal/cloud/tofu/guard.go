package tofu

import (
	"fmt"
	"slices"

	tfjson "github.com/hashicorp/terraform-json"
)

// Guard lists what a plan is allowed to destroy or replace.
type Guard struct {
	// Slots are the for_each keys of the machines that are being removed.
	Slots []string `json:"slots,omitempty"`
	// All allows everything, for tenant teardown.
	All bool `json:"all,omitempty"`
	// Approved is the ID of a plan that a user has exempted from the guard.
	Approved string `json:"approved,omitempty"`
}

// planScan inspects the streamed output of "tofu plan -json".
type planScan struct {
	sawSummary  bool
	destructive bool
}

func (p *planScan) observe(l line) {
	switch {
	case l.Type == "planned_change" && l.Change != nil:
		if l.Change.Action != "noop" && destructive(tfjson.Actions{tfjson.Action(l.Change.Action)}) {
			p.destructive = true
		}
	case l.Type == "change_summary" && l.Changes != nil && l.Changes.Operation == "plan":
		p.sawSummary = true
		if l.Changes.Remove != 0 || l.Changes.Forget != 0 {
			p.destructive = true
		}
	}
}

// safe reports whether both the changes and the summary show that nothing is destroyed. A safe plan
// skips "tofu show", which costs another process and key derivation.
func (p *planScan) safe() bool { return p.sawSummary && !p.destructive }

// safeActions is an allowlist: unknown actions count as destructive.
var safeActions = tfjson.Actions{tfjson.ActionNoop, tfjson.ActionCreate, tfjson.ActionRead, tfjson.ActionUpdate}

// Check returns the destructive changes that g does not allow, as "address (action)".
func (g Guard) Check(p *Plan) []string {
	var blocked []string
	for i := range p.ResourceChanges {
		if rc := &p.ResourceChanges[i]; g.blocks(rc) {
			blocked = append(blocked, fmt.Sprintf("%s (%s)", rc.Address, actionOf(rc.Change.Actions)))
		}
	}
	return blocked
}

func (g Guard) blocks(rc *resourceChange) bool {
	return rc.Mode != tfjson.DataResourceMode && destructive(rc.Change.Actions) && !g.allows(rc.Index)
}

func destructive(actions tfjson.Actions) bool {
	return slices.ContainsFunc(actions, func(a tfjson.Action) bool { return !slices.Contains(safeActions, a) })
}

func (g Guard) allows(index any) bool {
	key, _ := index.(string)
	inRemovedSlot := key != "" && slices.Contains(g.Slots, key)
	return g.All || inRemovedSlot
}
