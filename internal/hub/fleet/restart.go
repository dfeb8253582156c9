package fleet

import (
	"context"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/sets"
	"k8s.io/apimachinery/pkg/util/validation/field"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// uses reports whether a valid config refers to a value. A process is given every variable.
func uses(engine hubv1.Engine, content string, key agentv1.ValueKey) bool {
	pattern := `\$\{secret:%[1]s[|}]|\bsecret\(\s*(name:\s*)?"%[1]s"`
	if key.Kind == hubv1.KindFleetVariable {
		if engine == hubv1.EngineProcess {
			return true
		}
		pattern = `\$\{%[1]s[:}]|\benv\(\s*(name:\s*)?"%[1]s"`
	}
	reference := regexp.MustCompile(fmt.Sprintf(pattern, regexp.QuoteMeta(key.Name)))
	var refers func(*yaml.Node) bool
	refers = func(n *yaml.Node) bool {
		return reference.MatchString(n.Value) || slices.ContainsFunc(n.Content, refers)
	}
	// Search the decoded text, in which there are neither comments nor escapes.
	for decoder := yaml.NewDecoder(strings.NewReader(content)); ; {
		var document yaml.Node
		switch err := decoder.Decode(&document); {
		case errors.Is(err, io.EOF):
			return false
		case err != nil:
			return reference.MatchString(content)
		case refers(&document):
			return true
		}
	}
}

// rotation requests the restarts for the values of one write.
type rotation struct {
	// tx is not audited, because each restart has an operation that names its principal.
	tx     store.Tx
	ledger *ledger.Ledger
	// versions holds the versions of the values.
	versions sets.Set[string]
	request  ledger.Mutation
	// used caches which config versions use which value.
	used map[usage]bool
	// rollouts holds all rollouts, and delegated the streams that each must restart, by rollout UID.
	rollouts  []*hub.Rollout
	delegated map[string][]string
	result    hubv1.ValueRestarts
}

type usage struct {
	configVersion string
	key           agentv1.ValueKey
}

// restartUsers restarts the streams that get a value from stored or from the other named objects, in the
// transaction that writes stored. It reads their configs rather than their reports, so that it includes
// streams that are offline or starting.
func (v *Values) restartUsers(ctx context.Context, tx store.Tx, kind hubv1.ValueKind, stored *storedValue, others []string) error {
	r := &rotation{
		tx: audit.Unrecorded(tx), ledger: v.Ledger, versions: sets.New(stored.Status.Version),
		request: ledger.Mutation{Verb: hubv1.VerbRestart, Principal: rest.CallerName(ctx), CorrelationID: rest.RequestID(ctx)},
		used:    map[usage]bool{}, delegated: map[string][]string{},
	}
	for i, name := range others {
		other, err := storage(kind).Get(tx, name)
		if errors.Is(err, store.ErrNotFound) {
			return resource.Invalid(field.NotFound(field.NewPath("spec", "restartWith").Index(i), resource.Truncate(name)))
		}
		if err != nil {
			return fmt.Errorf("read %s %q: %w", kind, name, err)
		}
		r.versions.Insert(other.Status.Version)
	}
	nodes, err := v.loadAll(tx)
	if err != nil {
		return err
	}
	if r.rollouts, _, err = hub.Rollouts.List(tx, store.Query{}); err != nil {
		return fmt.Errorf("list rollouts: %w", err)
	}
	for _, s := range nodes {
		values := slices.DeleteFunc(s.selection.wanted(), func(w agentv1.ValueInfo) bool { return !r.versions.Has(w.Version) })
		if len(values) == 0 || s.node.Deleting() {
			continue
		}
		if err := r.restartOn(s, values); err != nil {
			return fmt.Errorf("restart the streams of node %q: %w", s.node.Name, err)
		}
	}
	for _, rollout := range r.rollouts {
		if err := r.restartRollout(tx, rollout); err != nil {
			return fmt.Errorf("restart rollout %q: %w", rollout.Name, err)
		}
	}
	if more := len(r.result.Skipped) - maxListed; more > 0 {
		r.result.Skipped = append(r.result.Skipped[:maxListed], fmt.Sprintf("%d more", more))
	}
	r.result.CorrelationID = r.request.CorrelationID
	stored.Status.LastRestart = &r.result
	return storage(kind).Update(tx, stored)
}

func (r *rotation) restartOn(n *nodeState, values []agentv1.ValueInfo) error {
	streams, _, err := hub.Streams.List(r.tx, store.Query{Prefix: hubv1.StreamName(n.node.Name, "")})
	if err != nil {
		return fmt.Errorf("list streams: %w", err)
	}
	for _, s := range streams {
		m := r.request
		m.Node, m.Resource, _ = strings.Cut(s.Name, "/")
		runs := s.Spec.Desired != nil && s.Spec.Desired.State == hubv1.StateRunning && !s.Spec.Job.Completed
		if !runs || m.Resource == hubv1.NodeConfig {
			continue
		}
		used, err := r.keysUsedBy(s, values)
		if err != nil {
			return err
		}
		if len(used) == 0 {
			continue
		}
		switch obstacle := n.restartObstacle(s, used); {
		case obstacle != "":
			r.result.Skipped = append(r.result.Skipped, s.Name+": "+obstacle)
		case slices.ContainsFunc(r.rollouts, func(rollout *hub.Rollout) bool { return manages(rollout, s) }):
			r.delegated[s.Spec.Claim.UID] = append(r.delegated[s.Spec.Claim.UID], s.Name)
		default:
			_, err := r.ledger.Declare(r.tx, m)
			if _, extraReplica := errors.AsType[*hub.NotPlacedError](err); extraReplica {
				continue // its rollout is about to stop it
			}
			if err != nil {
				return fmt.Errorf("restart stream %q: %w", m.Resource, err)
			}
			r.result.Streams++
		}
	}
	return nil
}

// keysUsedBy returns the keys of those values that a stream uses.
func (r *rotation) keysUsedBy(s *hub.Stream, values []agentv1.ValueInfo) ([]agentv1.ValueKey, error) {
	var keys []agentv1.ValueKey
	for _, v := range values {
		used, err := r.usedBy(s, v.ValueKey)
		if err != nil {
			return nil, err
		}
		if used {
			keys = append(keys, v.ValueKey)
		}
	}
	return keys, nil
}

// usedBy reports whether the desired or the running version of a stream uses the value.
func (r *rotation) usedBy(s *hub.Stream, key agentv1.ValueKey) (bool, error) {
	versions := []string{s.Spec.Desired.ConfigVersion}
	if o := s.Status.Observed; o != nil && s.Spec.Assigned(o.ConfigVersion) {
		versions = append(versions, o.ConfigVersion)
	}
	for _, version := range versions {
		u := usage{version, key}
		if _, known := r.used[u]; !known {
			config, content, err := r.ledger.ConfigContent(r.tx, version)
			if _, gone := errors.AsType[*hub.NotFoundError](err); gone {
				continue
			}
			if err != nil {
				return false, fmt.Errorf("read config version %s: %w", version, err)
			}
			r.used[u] = uses(config.Spec.Engine, content, key)
		}
		if r.used[u] {
			return true, nil
		}
	}
	return false, nil
}

// restartObstacle returns why a restart would not give a stream the new values, or would change more
// than that. It returns "" if there is no such reason.
func (s *nodeState) restartObstacle(stream *hub.Stream, keys []agentv1.ValueKey) string {
	diverged := s.plan().diverged
	isDiverged := func(key agentv1.ValueKey) bool { return slices.Contains(diverged, s.held(key).ValueInfo) }
	takesEffect := func(key agentv1.ValueKey) bool { return !s.held(key).Overridden }
	switch {
	case !slices.ContainsFunc(keys, takesEffect):
		return "the node has a value of its own"
	case hub.Diverged(&stream.Spec, &stream.Status) || slices.ContainsFunc(keys, isDiverged):
		return `it differs from the database; see "freehold get differences"`
	case stream.Status.IntentState == hubv1.IntentCanceled:
		return "its latest operation was canceled"
	case stream.Status.Convergence.Reason == hubv1.CodeFellBack:
		return "a restart would try the version that it has abandoned"
	}
	return ""
}

// manages reports whether a restart of the rollout includes a running stream.
func manages(rollout *hub.Rollout, s *hub.Stream) bool {
	claim := s.Spec.Claim
	if claim == nil || claim.UID != rollout.UID || rollout.Spec.State == hubv1.RolloutStateCanceled {
		return false
	}
	version := s.Spec.Desired.ConfigVersion
	if claim.ConfigVersion == "" { // the node was rolled back
		return version == rollout.Status.Stable.ConfigVersion
	}
	return version == claim.ConfigVersion
}

// restartRollout increases spec.restarts if any of the rollout's streams needs it, and exempts the others.
func (r *rotation) restartRollout(audited store.Tx, rollout *hub.Rollout) error {
	users := sets.New(r.delegated[rollout.UID]...)
	if users.Len() == 0 {
		return nil
	}
	streams, _, err := hub.Streams.List(r.tx, store.Query{Selector: labels.SelectorFromValidatedSet(labels.Set{hub.LabelRollout: rollout.Name})})
	if err != nil {
		return fmt.Errorf("list streams: %w", err)
	}
	for _, s := range streams {
		claim := *s.Spec.Claim
		alreadyDue := claim.Restarts < rollout.Spec.Restarts
		if users.Has(s.Name) || alreadyDue {
			continue
		}
		claim.Restarts++
		claim.Restarted = claim.Restarted && !claim.Passed // an earlier success must not count as this canary
		if err := r.ledger.SetClaim(r.tx, *s, &claim); err != nil {
			return fmt.Errorf("exempt stream %q: %w", s.Name, err)
		}
	}
	rollout.Spec.Restarts++
	r.result.Rollouts = append(r.result.Rollouts, rollout.Name)
	if rollout.Spec.State == hubv1.RolloutStatePaused {
		r.result.Skipped = append(r.result.Skipped, "the streams of rollout "+rollout.Name+", until it is resumed")
	}
	return hub.Rollouts.Update(audited, rollout)
}
