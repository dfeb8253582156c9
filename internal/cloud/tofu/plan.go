package tofu

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	tfjson "github.com/hashicorp/terraform-json"
	kjson "sigs.k8s.io/json"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// Plan is a subset of the output of "tofu show -json <plan>". [tfjson.Plan] is not used because it
// lacks the errored flag and the action reasons.
type Plan struct {
	FormatVersion   string           `json:"format_version"`
	Errored         bool             `json:"errored"`
	ResourceChanges []resourceChange `json:"resource_changes"`
}

type resourceChange struct {
	tfjson.ResourceChange
	Reason string `json:"action_reason"`
}

// ReadPlan parses a plan. It rejects incomplete plans and unknown format versions.
func ReadPlan(raw []byte) (*Plan, error) {
	p := new(Plan)
	// This decoder preserves 64-bit integers, which may be resource IDs.
	if err := kjson.UnmarshalCaseSensitivePreserveInts(raw, p); err != nil {
		return nil, fmt.Errorf("parse plan: %w", err)
	}
	if !strings.HasPrefix(p.FormatVersion, "1.") {
		return nil, fmt.Errorf("unsupported plan format version %q", p.FormatVersion)
	}
	if p.Errored || slices.ContainsFunc(p.ResourceChanges, func(rc resourceChange) bool { return rc.Change == nil }) {
		return nil, errors.New("the plan is incomplete")
	}
	return p, nil
}

// identityAttributes distinguish a real object from a replacement at the same address.
var identityAttributes = []string{"id", "node", "endpoint", "name", "path"}

// id returns a stable ID that covers the configuration, each resource's actions and the identity of
// each object to be destroyed. It is an HMAC, so collisions cannot be constructed without key.
func (p *Plan) id(key string, config []byte) string {
	mac := hmac.New(sha256.New, []byte(key))
	sum := sha256.Sum256(config)
	mac.Write(sum[:])
	var lines []string
	for i := range p.ResourceChanges {
		rc := &p.ResourceChanges[i]
		if rc.Mode == tfjson.DataResourceMode || rc.Change.Actions.NoOp() {
			continue
		}
		line := []string{rc.Address, rc.DeposedKey, joinActions(rc.Change.Actions)}
		if destructive(rc.Change.Actions) {
			for _, name := range identityAttributes {
				line = append(line, attributeJSON(rc.Change.Before, name))
			}
		}
		raw, _ := json.Marshal(line)
		lines = append(lines, string(raw))
	}
	slices.Sort(lines)
	mac.Write([]byte(strings.Join(lines, "\n")))
	return hex.EncodeToString(mac.Sum(nil)[:8])
}

// changes returns the plan's redacted changes, marking those that g blocks.
func (p *Plan) changes(g Guard, r redactor) []cloudv1.PlanChange {
	var out []cloudv1.PlanChange
	for i := range p.ResourceChanges {
		rc := &p.ResourceChanges[i]
		action := actionOf(rc.Change.Actions)
		if rc.Mode == tfjson.DataResourceMode || action == "" {
			continue
		}
		c := cloudv1.PlanChange{Address: rc.Address, Action: action, Reason: rc.Reason, Blocked: g.blocks(rc)}
		if action == "update" || action == "replace" {
			c.Attributes = rc.attributes(r)
		}
		out = append(out, c)
	}
	return out
}

// actionOf returns the API name of actions, or "" if they change nothing.
func actionOf(actions tfjson.Actions) string {
	switch {
	case actions.Replace():
		return "replace"
	case actions.NoOp(), actions.Read():
		return ""
	}
	return joinActions(actions)
}

func joinActions(actions tfjson.Actions) string {
	var names []string
	for _, a := range actions {
		names = append(names, string(a))
	}
	return strings.Join(names, ",")
}

const (
	secretValue   = "(secret)"
	unknownValue  = "(known after apply)"
	maxValueBytes = 120
)

// attributes returns the top-level attributes that change, sorted by name.
func (rc *resourceChange) attributes(r redactor) []cloudv1.PlanAttribute {
	c := rc.Change
	names := map[string]any{}
	for _, v := range []any{c.Before, c.After, c.AfterUnknown} {
		object, _ := v.(map[string]any)
		maps.Copy(names, object)
	}
	var out []cloudv1.PlanAttribute
	for _, name := range slices.Sorted(maps.Keys(names)) {
		before := strings.TrimPrefix(attributeJSON(c.Before, name), "null")
		after := strings.TrimPrefix(attributeJSON(c.After, name), "null")
		if marked(c.AfterUnknown, name) {
			after = unknownValue
		}
		if before == after {
			continue
		}
		if marked(c.BeforeSensitive, name) || marked(c.AfterSensitive, name) {
			before, after = secretValue, secretValue
		}
		out = append(out, cloudv1.PlanAttribute{
			Name: name, Before: truncate(r.text(before), maxValueBytes), After: truncate(r.text(after), maxValueBytes),
		})
	}
	return out
}

// attributeJSON returns an attribute of a decoded JSON object as JSON, or "" if it is absent.
func attributeJSON(object any, name string) string {
	attributes, _ := object.(map[string]any)
	v, ok := attributes[name]
	if !ok {
		return ""
	}
	raw, _ := json.Marshal(v) // Cannot fail: v was decoded from JSON.
	return string(raw)
}

// marked reports whether a sensitive or unknown mask covers any part of an attribute. A mask of an
// unexpected type covers everything.
func marked(mask any, name string) bool {
	switch mask := mask.(type) {
	case map[string]any:
		return strings.Contains(attributeJSON(mask, name), "true")
	case bool:
		return mask
	}
	return mask != nil
}
