// Package recovery reports the streams whose node is ahead of the database, as after a restore from a
// backup, and carries out the operator's resolution. Nodes reject older generations by themselves, so
// such a stream keeps running in the meantime.
package recovery

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/labels"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/api"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	streamKind = "Stream"
	// principal is the author of the operations and config versions that this package creates.
	principal = "system/recovery"
	// recheckInterval is how often a finding is updated for changes to rollouts and config versions.
	recheckInterval = 30 * time.Second
)

// Controller is keyed by the stored name of a stream. All fields are required.
type Controller struct {
	Store  store.Store
	Ledger *ledger.Ledger
	Linter api.Linter
	// FetchConfig asks a node for the config that it has accepted for a stream.
	FetchConfig func(ctx context.Context, node, stream string) (*agentv1.ConfigContent, error)
}

// Add adds the controller to a manager.
func (c *Controller) Add(m *reconcile.Manager) error {
	diverged := store.Query{Kind: hub.Streams.Kind.Name, Selector: labels.SelectorFromSet(labels.Set{hub.LabelDiverged: "true"})}
	return m.Add(reconcile.Controller{
		Name: "hub-recovery", Reconciler: c, Workers: 4,
		Sources: []reconcile.Source{
			{Query: diverged},
			differences.Source(streamKind, func(o meta.ObjectReference) string { return hubv1.StreamName(o.Parent, o.Name) }),
		},
	})
}

// Reconcile records the difference of a stream, or resolves it.
func (c *Controller) Reconcile(ctx context.Context, name string) (reconcile.Result, error) {
	node, stream, _ := strings.Cut(name, "/")
	object := meta.ObjectReference{Kind: streamKind, Parent: node, Name: stream}
	next, err := c.step(ctx, object, nil)
	if err == nil && next == needsContent {
		content, copyErr := c.copyConfig(ctx, object)
		if copyErr != nil {
			return reconcile.Result{}, c.fail(ctx, object, copyErr)
		}
		next, err = c.step(ctx, object, content)
	}
	if invalid, ok := errors.AsType[*hub.ValidationError](err); ok {
		return reconcile.Result{}, c.fail(ctx, object, fmt.Errorf("node %s reported an invalid stream: %w; %s", node, invalid, replaceHint(object)))
	}
	if err != nil || next == resolved {
		return reconcile.Result{}, err
	}
	return reconcile.Result{After: recheckInterval}, nil
}

// copyConfig fetches the config of a stream from its node, and validates it like one that a user publishes.
func (c *Controller) copyConfig(ctx context.Context, object meta.ObjectReference) (*hubv1.ConfigContent, error) {
	node := object.Parent
	fetched, err := c.FetchConfig(ctx, node, object.Name)
	if err != nil {
		return nil, fmt.Errorf("copy the config from node %s: %w; accept again, or %s", node, err, replaceHint(object))
	}
	content := &hubv1.ConfigContent{Engine: fetched.Engine, Content: fetched.Content, Description: "recovered from node " + node}
	_, err = api.ValidateConfig(ctx, c.Linter, content)
	if p, ok := errors.AsType[*rest.Problem](err); ok && p.Status == http.StatusUnprocessableEntity {
		// The message can repeat parts of the content, and is shown on terminals.
		return nil, fmt.Errorf("the config of node %s cannot be stored: %.500q; %s", node, p.Message, replaceHint(object))
	}
	if err != nil {
		return nil, fmt.Errorf("validate the config of node %s: %w; accept again", node, err)
	}
	return content, nil
}

// replaceHint returns the remedy for a stream that cannot be accepted.
func replaceHint(object meta.ObjectReference) string {
	if object.Name == hubv1.NodeConfig {
		return fmt.Sprintf(`replace the configuration with "freehold configure node %s -f FILE"`, object.Parent)
	}
	return fmt.Sprintf(`replace the stream with "freehold run stream %s -f FILE" or "freehold enforce %s"`,
		hubv1.StreamName(object.Parent, object.Name), differences.Name(object))
}

func (c *Controller) fail(ctx context.Context, object meta.ObjectReference, cause error) error {
	return c.Store.Update(ctx, func(tx store.Tx) error { return differences.Fail(tx, object, cause) })
}

type progress int

const (
	resolved     progress = iota
	undecided             // the operator has yet to choose
	needsContent          // the operator has accepted a config that only the node has
)

// step does all that is possible in one transaction. content is nil until it has been fetched.
func (c *Controller) step(ctx context.Context, object meta.ObjectReference, content *hubv1.ConfigContent) (next progress, err error) {
	err = c.Store.Update(ctx, func(tx store.Tx) error {
		next = resolved
		d, err := c.load(tx, object)
		if err != nil {
			return err
		}
		if d == nil {
			return differences.Clear(tx, object)
		}
		resolution := meta.ResolutionAccept
		if !d.harmless() {
			if resolution, err = differences.Record(tx, d.finding()); err != nil {
				return err
			}
		}
		switch {
		case resolution == "":
			next = undecided
			return nil
		case resolution == meta.ResolutionEnforce:
			err = c.enforce(tx, d)
		case d.contentMissing && content == nil:
			next = needsContent
			return nil
		case d.contentMissing && hubv1.Digest(content.Content) != d.observed.ConfigDigest:
			return differences.Fail(tx, object, fmt.Errorf(
				"node %s sent another config than the one that it reported; accept again, or %s", object.Parent, replaceHint(object)))
		default:
			err = c.accept(tx, d, content)
		}
		if err != nil {
			return fmt.Errorf("resolve the difference of %s: %w", object, err)
		}
		return differences.Clear(tx, object)
	})
	return next, err
}

// load returns the divergence of a stream, or nil if there is none.
func (c *Controller) load(r store.Reader, object meta.ObjectReference) (*divergence, error) {
	node, nodeErr := hub.Nodes.Get(r, object.Parent)
	s, streamErr := hub.Streams.Get(r, hubv1.StreamName(object.Parent, object.Name))
	switch err := cmp.Or(nodeErr, streamErr); {
	case errors.Is(err, store.ErrNotFound):
		return nil, nil
	case err != nil:
		return nil, err
	case node.Deleting() || !hub.Diverged(&s.Spec, &s.Status):
		return nil, nil
	}
	d := &divergence{
		object: object, observed: s.Status.Observed.Target,
		online: node.Status.Presence == hubv1.PresenceOnline, protected: meta.Protected(s.Annotations),
	}
	d.observed.State = cmp.Or(d.observed.State, hubv1.StateAbsent) // the node has no record of the stream
	if desired := s.Spec.Desired; desired != nil {
		d.stored = hubv1.StreamTarget{State: desired.State, ConfigVersion: desired.ConfigVersion, ConfigDigest: desired.ConfigDigest}
	}
	if d.harmless() {
		return d, nil
	}
	if exists(d.observed) && d.observed.ConfigVersion != "" {
		version, stored, err := c.Ledger.FindConfig(r, d.observed.ConfigVersion, d.observed.ConfigDigest)
		if err != nil {
			return nil, err
		}
		d.contentMissing = !stored
		d.renamed = version != d.observed.ConfigVersion
	}
	var err error
	d.rollouts, err = outdatedRollouts(r, node, s.Spec.Claim, d)
	return d, err
}

// outdatedRollouts returns the rollouts that would undo what d shows, or give other nodes an older
// config. claim is that of the stream, and may be nil.
func outdatedRollouts(r store.Reader, node *hub.Node, claim *hub.Claim, d *divergence) (outdated []*hub.Rollout, err error) {
	rollouts, _, err := hub.Rollouts.List(r, store.Query{})
	if err != nil {
		return nil, fmt.Errorf("list rollouts: %w", err)
	}
	for _, rollout := range rollouts {
		selector, err := labels.Parse(rollout.Spec.Selector)
		selected := err == nil && rollout.Spec.Stream == d.object.Name && selector.Matches(labels.Set(hub.NodeLabels(node)))
		sameConfig := exists(d.observed) && !d.renamed && rollout.Spec.ConfigVersion == d.observed.ConfigVersion
		// A rollout leaves a stopped stream alone only if it knows that it has updated the node.
		updated := claim != nil && claim.UID == rollout.UID && claim.ConfigVersion == rollout.Spec.ConfigVersion
		wouldStart := d.observed.State == hubv1.StateStopped && !updated
		wouldRollBack := rollout.Status.Failure != nil
		agrees := sameConfig && !wouldStart && !wouldRollBack
		if selected && !agrees && rollout.Spec.State != hubv1.RolloutStateCanceled {
			outdated = append(outdated, rollout)
		}
	}
	return outdated, nil
}

func (c *Controller) accept(tx store.Tx, d *divergence, content *hubv1.ConfigContent) error {
	m := mutation(d.object, d.observed.State)
	m.Adopt = true
	hasConfig := d.observed.State == hubv1.StateRunning || (exists(d.observed) && d.observed.ConfigDigest != "")
	if hasConfig && d.observed.ConfigVersion == "" {
		return hub.Invalid("config_version", "is missing") // Declare would default to the stored version
	}
	if exists(d.observed) && d.observed.ConfigVersion != "" {
		if d.contentMissing {
			if err := c.Ledger.RecoverConfig(tx, d.observed.ConfigVersion, content, principal); err != nil {
				return err
			}
		}
		var err error
		if m.ConfigVersion, _, err = c.Ledger.FindConfig(tx, d.observed.ConfigVersion, d.observed.ConfigDigest); err != nil {
			return err
		}
	}
	for _, rollout := range d.rollouts {
		rollout.Spec.State = hubv1.RolloutStatePaused
		if err := hub.Rollouts.Update(tx, rollout); err != nil {
			return fmt.Errorf("pause rollout %s: %w", rollout.Name, err)
		}
	}
	_, err := c.Ledger.Declare(tx, m)
	return err
}

func (c *Controller) enforce(tx store.Tx, d *divergence) error {
	m := mutation(d.object, cmp.Or(d.stored.State, hubv1.StateAbsent))
	m.ConfigVersion = d.stored.ConfigVersion
	_, err := c.Ledger.Declare(tx, m)
	return err
}

func mutation(object meta.ObjectReference, state hubv1.State) ledger.Mutation {
	m := ledger.Mutation{Node: object.Parent, Resource: object.Name, Verb: hubv1.VerbSetState, State: state, Principal: principal}
	if object.Name == hubv1.NodeConfig {
		m.Verb = hubv1.VerbConfigApply
	}
	return m
}
