package recovery

import (
	"fmt"
	"strings"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/resource"
)

// divergence is a stream that was changed on its node in a way that the database lacks.
type divergence struct {
	object            meta.ObjectReference
	online, protected bool
	// stored is the desired state in the database. It is the zero value for an undeclared stream.
	stored, observed hubv1.StreamTarget
	// contentMissing is set if only the node has the content of the observed config.
	contentMissing bool
	// renamed is set if the database cannot give that content the version name that it has on the node.
	renamed bool
	// rollouts lists the rollouts that manage the stream and disagree with what is observed.
	rollouts []*hub.Rollout
}

// harmless reports whether the node does what the database says, although it got there another way.
func (d *divergence) harmless() bool {
	bothAbsent := d.stored.State == hubv1.StateAbsent && d.observed.State == hubv1.StateAbsent
	if bothAbsent {
		return !d.protected // it was protected after its removal was canceled
	}
	return d.stored == d.observed
}

// isNodeConfig reports whether d is about the node's configuration. Replacing that restarts no stream.
func (d *divergence) isNodeConfig() bool { return d.object.Name == hubv1.NodeConfig }

func (d *divergence) noun() string {
	if d.isNodeConfig() {
		return "configuration"
	}
	return "stream"
}

func (d *divergence) finding() meta.Finding {
	f := meta.Finding{
		Object: d.object, Type: meta.DifferenceChanged, Accept: d.accept(), Enforce: d.enforce(),
		Message: fmt.Sprintf("node %s has settings for the %s that the database lacks", d.object.Parent, d.noun()),
	}
	switch {
	case d.observed.State == hubv1.StateAbsent:
		f.Type, f.Message = meta.DifferenceMissing, fmt.Sprintf("the %s was removed from node %s", d.noun(), d.object.Parent)
		return f
	case !exists(d.stored):
		f.Type, f.Message = meta.DifferenceUnknown, fmt.Sprintf("node %s has a %s that the database lacks", d.object.Parent, d.noun())
	}
	add := func(field, stored, observed string) {
		if !exists(d.stored) {
			stored = ""
		}
		if stored != observed {
			f.Fields = append(f.Fields, meta.FieldDifference{Field: field, Stored: stored, Observed: observed})
		}
	}
	add("state", string(d.stored.State), string(d.observed.State))
	add("config", describeConfig(d.stored), describeConfig(d.observed))
	return f
}

func exists(t hubv1.StreamTarget) bool { return t.State != "" && t.State != hubv1.StateAbsent }

// describeConfig includes the start of the digest, because a restored database reuses version names.
func describeConfig(t hubv1.StreamTarget) string {
	if t.ConfigVersion == "" {
		return ""
	}
	return fmt.Sprintf("%s (%.19s)", t.ConfigVersion, t.ConfigDigest)
}

func (d *divergence) accept() meta.Outcome {
	if d.contentMissing && !d.online {
		return meta.Outcome{Refusal: fmt.Sprintf("only node %s has config %s, and it is offline; wait until it is back", d.object.Parent, d.observed.ConfigVersion)}
	}
	o := meta.Outcome{Description: "store the state and config that the node has"}
	if d.observed.State == hubv1.StateAbsent && d.protected {
		return refuseProtected(d.object)
	}
	if d.observed.State == hubv1.StateAbsent {
		o.Description = "record the " + d.noun() + " as removed"
	}
	if len(d.rollouts) > 0 {
		var names []string
		for _, r := range d.rollouts {
			names = append(names, r.Name)
		}
		o.Description += fmt.Sprintf(", and pause rollout %s, which may be out of date", strings.Join(names, " and "))
	}
	if d.renamed && d.observed.State == hubv1.StateRunning && !d.isNodeConfig() {
		o.Consequences = d.consequence(meta.EffectReboot, "its config gets another version name, so it restarts, and a finished job runs again")
	}
	return o
}

func (d *divergence) enforce() meta.Outcome {
	if !exists(d.stored) && d.isNodeConfig() {
		return meta.Outcome{Refusal: "the node's streams may need its configuration; accept it, or " + replaceHint(d.object)}
	}
	if d.isNodeConfig() {
		return meta.Outcome{Description: "configure the node with " + d.stored.ConfigVersion}
	}
	if !exists(d.stored) && d.protected {
		return refuseProtected(d.object)
	}
	if !exists(d.stored) {
		return meta.Outcome{Description: "remove the stream from the node", Consequences: d.consequence(meta.EffectDelete, "")}
	}
	o := meta.Outcome{Description: "stop the stream"}
	if d.stored.State == hubv1.StateRunning {
		o.Description = "run the stream with config " + d.stored.ConfigVersion
	}
	if d.observed.State == hubv1.StateRunning {
		o.Consequences = d.consequence(meta.EffectReboot, "the running version is stopped")
	}
	return o
}

func refuseProtected(object meta.ObjectReference) meta.Outcome {
	return meta.Outcome{Refusal: resource.ProtectedError(object.String()).Error()}
}

func (d *divergence) consequence(effect meta.Effect, message string) []meta.Consequence {
	return []meta.Consequence{{Effect: effect, Kind: d.object.Kind, Parent: d.object.Parent, Name: d.object.Name, Message: message}}
}
