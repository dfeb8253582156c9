package ledger

import (
	"fmt"

	"k8s.io/apimachinery/pkg/labels"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// PlacingRollout returns the rollout with replicas that decides whether node runs a stream, or nil.
// spec is that of the node's copy of the stream.
func PlacingRollout(r store.Reader, node *hub.Node, stream string, spec *hub.StreamSpec) (*hub.Rollout, error) {
	// Most streams have no replicas, and the index shows that without decoding every rollout.
	ofStream := labels.SelectorFromValidatedSet(labels.Set{hub.LabelReplica: stream})
	replicas, err := r.List(store.Query{Kind: hub.Streams.Kind.Name, Selector: ofStream, Limit: 1})
	if err != nil {
		return nil, fmt.Errorf("list the replicas of stream %s: %w", stream, err)
	}
	if len(replicas.Objects) == 0 {
		return nil, nil
	}
	rollouts, _, err := hub.Rollouts.List(r, store.Query{NewestFirst: true})
	if err != nil {
		return nil, fmt.Errorf("list rollouts: %w", err)
	}
	var oldest *hub.Rollout
	for _, rollout := range rollouts {
		s := &rollout.Spec
		if s.Stream != stream || s.Replicas == nil || s.State == hubv1.RolloutStateCanceled {
			continue
		}
		if spec.Replica != nil && spec.Replica.Rollout == rollout.Name {
			return rollout, nil
		}
		claimedByOther := spec.Claim != nil && spec.Claim.UID != rollout.UID
		if !claimedByOther && selects(rollout, node) {
			oldest = rollout
		}
	}
	return oldest, nil
}

func selects(rollout *hub.Rollout, node *hub.Node) bool {
	selector, err := labels.Parse(rollout.Spec.Selector)
	return err == nil && selector.Matches(labels.Set(hub.NodeLabels(node)))
}

// checkExtraCopy returns a [hub.NotPlacedError] if a rollout limits the copies of a stream, unless the node
// belongs to another rollout that does not.
func checkExtraCopy(r store.Reader, node *hub.Node, stream string) error {
	rollouts, _, err := hub.Rollouts.List(r, store.Query{})
	if err != nil {
		return fmt.Errorf("list rollouts: %w", err)
	}
	var refusal error
	for _, rollout := range rollouts {
		switch {
		case rollout.Spec.Stream != stream || rollout.Spec.State == hubv1.RolloutStateCanceled:
		case rollout.Spec.Replicas != nil:
			refusal = &hub.NotPlacedError{Node: node.Name, Stream: stream, Rollout: rollout.Name}
		case selects(rollout, node):
			return nil
		}
	}
	return refusal
}

// resolveReplica sets target.Leased, and returns the stream's replica record after m. s may be nil.
func resolveReplica(r store.Reader, node *hub.Node, s *stream, m *Mutation, target *hubv1.Desired) (*hub.Replica, error) {
	var spec hub.StreamSpec
	if s != nil {
		spec = s.Spec
	}
	if m.ByRollout {
		target.Leased = m.Replica != nil
		return m.Replica, nil
	}
	if m.Adopt && s != nil && s.Status.Observed != nil {
		target.Leased = s.Status.Observed.Leased
		return spec.Replica, nil
	}
	rollout, err := PlacingRollout(r, node, m.Resource, &spec)
	if err != nil {
		return nil, err
	}
	runs := spec.Desired != nil && spec.Desired.State == hubv1.StateRunning && !spec.Job.Completed
	starts := target.State == hubv1.StateRunning && !runs
	if rollout == nil && starts {
		if err := checkExtraCopy(r, node, m.Resource); err != nil {
			return nil, err
		}
	}
	switch {
	case rollout == nil && m.Verb == hubv1.VerbRestart && spec.Replica.Active():
		// A restart keeps the lease, since a rotated secret can cause one.
	case rollout == nil:
		return nil, nil // the operator takes over what may have been a replica
	case target.State == hubv1.StateRunning && !spec.Replica.Active():
		return nil, &hub.NotPlacedError{Node: node.Name, Stream: m.Resource, Rollout: rollout.Name}
	}
	target.Leased = true
	retired := spec.Replica != nil && spec.Replica.Vacated && !spec.Replica.Unfenced
	if retired && target.State == hubv1.StateAbsent {
		return nil, nil
	}
	return spec.Replica, nil
}
