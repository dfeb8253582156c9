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

// finder finds the users of a rotation's values, within one transaction.
type finder struct {
	*rotation
	values *Values
	reader store.Reader
	// used caches which config versions use which value.
	used map[usage]bool
}

// restarter restarts the users of a rotation's values.
type restarter struct {
	*finder
	// tx is not audited, because each restart of a stream has an operation that names its principal.
	tx, audited store.Tx
}

type usage struct {
	configVersion string
	key           agentv1.ValueKey
}

func (v *Values) finder(reader store.Reader, r *rotation) *finder {
	return &finder{rotation: r, values: v, reader: reader, used: map[usage]bool{}}
}

func (v *Values) restarter(tx store.Tx, r *rotation) *restarter {
	return &restarter{finder: v.finder(tx, r), tx: audit.Unrecorded(tx), audited: tx}
}

// restartUsers begins a rotation of the streams that use value or one of request.RestartWith, in the
// transaction that writes value. It reads their configs rather than their reports, so that it includes
// streams that are offline or starting.
func (v *Values) restartUsers(ctx context.Context, tx store.Tx, value rotated, request *hubv1.FleetValueSpec) error {
	r := v.restarter(tx, &rotation{Values: []rotated{value}, Principal: rest.CallerName(ctx)})
	for i, name := range request.RestartWith {
		err := r.include(value.Kind, name)
		if errors.Is(err, store.ErrNotFound) {
			return resource.Invalid(field.NotFound(field.NewPath("spec", "restartWith").Index(i), resource.Truncate(name)))
		}
		if err != nil {
			return err
		}
	}
	if request.Delivery == hubv1.DeliveryImmediate {
		if err := endHolds(tx, r.Values...); err != nil {
			return err
		}
	}
	unfinished, err := loadRotations(tx)
	if err != nil {
		return err
	}
	earlier := map[string]history{}
	for {
		r.Targets, r.Status = nil, hubv1.ValueRestarts{CorrelationID: rest.RequestID(ctx)}
		if err := r.findTargets(earlier); err != nil {
			return err
		}
		i := slices.IndexFunc(unfinished, r.overlaps)
		if i < 0 {
			return r.advance()
		}
		if err := r.absorb(unfinished[i], earlier); err != nil {
			return err
		}
		unfinished = slices.Delete(unfinished, i, i+1)
	}
}

// include adds the current version of an object to the rotation.
func (r *restarter) include(kind hubv1.ValueKind, name string) error {
	stored, err := storage(kind).Get(r.tx, name)
	if err != nil {
		return fmt.Errorf("read %s %q: %w", kind, name, err)
	}
	if value := rotatedValue(kind, stored); !r.includes(value) {
		r.Values = append(r.Values, value)
	}
	return nil
}

// overlaps reports whether two rotations must become one. With separate waves, a stream could get a new
// user name without its new password.
func (r *rotation) overlaps(other *rotation) bool {
	sharesStream := r.streams().Intersection(other.streams()).Len() > 0
	return slices.ContainsFunc(other.Values, r.includes) || (sharesStream && !other.Released)
}

// absorb replaces another rotation. It takes over its values, and adds its history to earlier.
func (r *restarter) absorb(other *rotation, earlier map[string]history) error {
	if err := other.observe(r.tx); err != nil {
		return err
	}
	other.addHistory(earlier)
	for _, value := range other.Values {
		if err := r.include(value.Kind, value.Object); err != nil {
			return err
		}
	}
	return deleteAndInvalidate(r.tx, other.key())
}

// findTargets adds the rollouts and other streams that the rotation lacks. Rollouts come first, because they judge their
// canaries more closely. earlier comes from [rotation.addHistory].
func (r *finder) findTargets(earlier map[string]history) error {
	nodes, err := r.values.loadAll(r.reader)
	if err != nil {
		return err
	}
	rollouts, _, err := hub.Rollouts.List(r.reader, store.Query{})
	if err != nil {
		return fmt.Errorf("list rollouts: %w", err)
	}
	known := r.streams()
	var standalone []*target
	delegated, delegatedUses := map[string][]string{}, map[string][]string{}
	for _, n := range nodes {
		streams, _, err := hub.Streams.List(r.reader, store.Query{Prefix: hubv1.StreamName(n.node.Name, "")})
		if err != nil {
			return fmt.Errorf("list the streams of node %q: %w", n.node.Name, err)
		}
		for _, s := range streams {
			if known.Has(s.Name) {
				continue
			}
			switch due, err := r.dueVersions(n, s, earlier[s.Name]); {
			case err != nil:
				return err
			case len(due) == 0:
			case slices.ContainsFunc(rollouts, func(rollout *hub.Rollout) bool { return manages(rollout, s) }):
				delegated[s.Spec.Claim.UID] = append(delegated[s.Spec.Claim.UID], s.Name)
				delegatedUses[s.Spec.Claim.UID] = union(delegatedUses[s.Spec.Claim.UID], due)
			default:
				standalone = append(standalone, &target{Name: s.Name, Uses: due, History: earlier[s.Name]})
			}
		}
	}
	for _, rollout := range rollouts {
		if users := delegated[rollout.UID]; len(users) > 0 {
			r.Targets = append(r.Targets, &target{Name: rollout.Name, Users: users, Uses: delegatedUses[rollout.UID], History: earlier[rollout.Name]})
			r.Status.Rollouts = sets.List(sets.New(r.Status.Rollouts...).Insert(rollout.Name))
		}
	}
	r.Targets = append(r.Targets, standalone...)
	r.Status.Streams += len(standalone)
	return nil
}

// dueVersions returns the versions of the values that a stream uses, if it can be restarted. It records any obstacle.
func (r *finder) dueVersions(n *nodeState, s *hub.Stream, h history) ([]string, error) {
	if !runs(s) || n.node.Deleting() || s.Name == hubv1.StreamName(n.node.Name, hubv1.NodeConfig) {
		return nil, nil
	}
	values := slices.DeleteFunc(n.selection.wanted(), func(w agentv1.ValueInfo) bool {
		return !r.includes(rotated{Kind: w.Kind, Object: w.Object})
	})
	used, err := r.keysUsedBy(s, values)
	if err != nil || len(used) == 0 {
		return nil, err
	}
	if obstacle := n.restartObstacle(s, used, h); obstacle != "" {
		r.skip(s.Name + ": " + obstacle)
		return nil, nil
	}
	var versions []string
	for _, v := range values {
		if slices.Contains(used, v.ValueKey) {
			versions = append(versions, v.Version)
		}
	}
	return versions, nil
}

func runs(s *hub.Stream) bool {
	return s.Spec.Desired != nil && s.Spec.Desired.State == hubv1.StateRunning && !s.Spec.Job.Completed
}

// restartStream restarts a target, or drops it if it no longer needs that.
func (r *restarter) restartStream(t *target) error {
	n, err := r.values.load(r.tx, t.node)
	if err != nil {
		return err
	}
	due, err := r.dueVersions(n, t.stream, t.History)
	if len(due) == 0 {
		t.state = dropped
		return err
	}
	m := ledger.Mutation{Verb: hubv1.VerbRestart, Principal: r.Principal, CorrelationID: r.Status.CorrelationID}
	m.Node, m.Resource, _ = strings.Cut(t.Name, "/")
	_, err = r.values.Ledger.Declare(r.tx, m)
	if _, extraReplica := errors.AsType[*hub.NotPlacedError](err); extraReplica {
		t.state = dropped // its rollout is about to stop it
		return nil
	}
	return err
}

// keysUsedBy returns the keys of those values that a stream uses.
func (r *finder) keysUsedBy(s *hub.Stream, values []agentv1.ValueInfo) ([]agentv1.ValueKey, error) {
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
func (r *finder) usedBy(s *hub.Stream, key agentv1.ValueKey) (bool, error) {
	versions := []string{s.Spec.Desired.ConfigVersion}
	if o := s.Status.Observed; o != nil && s.Spec.Assigned(o.ConfigVersion) {
		versions = append(versions, o.ConfigVersion)
	}
	for _, version := range versions {
		u := usage{version, key}
		if _, known := r.used[u]; !known {
			config, content, err := r.values.Ledger.ConfigContent(r.reader, version)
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
func (s *nodeState) restartObstacle(stream *hub.Stream, keys []agentv1.ValueKey, h history) string {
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
	case stream.Status.Convergence.Reason == hubv1.CodeFellBack && !h.Harmed:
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
	if s.Status.Convergence.Reason == hub.CodeActionInterrupted && !claim.Restarted {
		return false // the rollout counts it as overridden
	}
	version := s.Spec.Desired.ConfigVersion
	if claim.ConfigVersion == "" { // the node was rolled back
		return version == rollout.Status.Stable.ConfigVersion
	}
	return version == claim.ConfigVersion
}

// restartRollout increases spec.restarts, and exempts the streams that do not need a restart.
func (r *restarter) restartRollout(t *target) error {
	rollout, users := t.rollout, sets.New(t.Users...)
	streams, err := streamsOf(r.tx, rollout)
	if err != nil {
		return err
	}
	for _, s := range streams {
		claim := *s.Spec.Claim
		alreadyDue := claim.Restarts < rollout.Spec.Restarts
		if users.Has(s.Name) || alreadyDue {
			continue
		}
		claim.Restarts++
		// An earlier success must not count as this canary, and an interrupted restart must not halt this one.
		interrupted := !runs(s) || !manages(rollout, s)
		claim.Restarted = claim.Restarted && !claim.Passed && !interrupted
		if err := r.values.Ledger.SetClaim(r.tx, *s, &claim); err != nil {
			return fmt.Errorf("exempt stream %q: %w", s.Name, err)
		}
	}
	rollout.Spec.Restarts++
	t.Restarts = rollout.Spec.Restarts
	return hub.Rollouts.Update(r.audited, rollout)
}

func streamsOf(r store.Reader, rollout *hub.Rollout) ([]*hub.Stream, error) {
	streams, _, err := hub.Streams.List(r, store.Query{Selector: labels.SelectorFromValidatedSet(labels.Set{hub.LabelRollout: rollout.Name})})
	if err != nil {
		return nil, fmt.Errorf("list the streams of rollout %q: %w", rollout.Name, err)
	}
	return streams, nil
}
