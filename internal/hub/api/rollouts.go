package api

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"k8s.io/apimachinery/pkg/util/validation/field"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
)

// Defaults and limits of a rollout.
const (
	defaultSoakSeconds      = 30
	defaultDeadlineSeconds  = 600
	defaultToleranceSeconds = 120
	maxRolloutSeconds       = 30 * 24 * 3600
	maxWaves                = 32
)

type rolloutChange = resource.Change[hubv1.RolloutSpec, hubv1.RolloutStatus]

// Rollouts defines the Rollout kind. It needs l and linter only to publish spec.config.
func Rollouts(l *ledger.Ledger, linter Linter) resource.Kind {
	return &resource.Definition[hubv1.RolloutSpec, hubv1.RolloutStatus]{
		Info: &resource.Info{
			Kind: "Rollout", Singular: "rollout", Plural: "rollouts", ShortNames: []string{"ro"},
			Description: "A rollout runs one config version as a stream on every node that matches a selector, or on spec.replicas of them. " +
				"It updates the nodes in waves, and rolls back if one fails.",
			Loss:    "its streams keep running, but are no longer managed",
			Storage: hub.Rollouts.Kind,
			Manifests: meta.ManifestRules{
				Exported: true, Reproducible: true, Order: 2, FileFields: []string{"config"}, LocalFields: []string{"retries", "restarts", "accepts"},
				Resets: map[string]any{"state": hubv1.RolloutStateRunning}, SensitiveFields: []string{"config"},
			},
			HasCredential: hub.HasLiteralCredential,
			Verbs:         []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbCreate, meta.VerbUpdate, meta.VerbPatch, meta.VerbDelete},
			NoFinalizers:  true,
			Conditions:    []string{hubv1.ConditionBacklogLeft, hubv1.ConditionConflict},
			Health: summary.Rules{
				"Paused": meta.HealthWarning, "RollingBack": meta.HealthWarning,
				"NodesOffline": meta.HealthWarning, "NoNodes": meta.HealthWarning,
				"Overridden": meta.HealthWarning, hubv1.ConditionConflict: meta.HealthWarning,
				"Canceled": meta.HealthIdle, "ReplicasUnavailable": meta.HealthWarning,
			},
			Columns: []meta.Column{
				{Name: "STREAM", JSONPath: "{.spec.stream}"},
				{Name: "CONFIG", JSONPath: "{.spec.configVersion}"},
				{Name: "PHASE", JSONPath: "{.status.phase}"},
				{Name: "UPDATED", JSONPath: "{.status.nodes.updated}/{.status.nodes.total}"},
				{Name: "READY", JSONPath: `{.status.conditions[?(@.type=="Ready")].status}`},
				{Name: "REASON", JSONPath: `{.status.conditions[?(@.type=="Ready")].reason}`},
				{Name: "SELECTOR", JSONPath: "{.spec.selector}", Default: "<all>"},
				{Name: "REPLICAS", JSONPath: "{.spec.replicas}", Default: "<all>", Wide: true},
				{Name: "RUNNING-ON", JSONPath: `{.status.replicas.placements[?(@.state=="running")].node}`, Wide: true},
				{Name: "STABLE", JSONPath: "{.status.stable.configVersion}", Wide: true},
				{Name: "MESSAGE", JSONPath: "{.status.message}", Wide: true},
			},
		},
		Summarize: func(r *hubv1.Rollout, s *meta.Summary) {
			s.Done = int64(r.Status.Nodes.Updated)
			s.Total = int64(r.Status.Nodes.Total)
		},
		Default: func(ctx context.Context, c *rolloutChange) error {
			if err := publishInline(ctx, c, l, linter); err != nil {
				return err
			}
			defaultRollout(c)
			return nil
		},
		Validate: validateRollout,
		ToManifest: func(r store.Reader, s *hubv1.RolloutSpec) error {
			config, content, err := l.ConfigContent(r, s.ConfigVersion)
			if err != nil {
				return err
			}
			s.Engine, s.Config = config.Spec.Engine, content
			s.ConfigVersion = ""
			return nil
		},
		FromManifest: rolloutFromManifest,
		Export:       exportRollout,
	}
}

// publishInline lints and publishes the content of spec.config, if any. It then sets spec.configVersion
// to the published version and clears spec.config and spec.engine.
func publishInline(ctx context.Context, c *rolloutChange, l *ledger.Ledger, linter Linter) error {
	s := &c.New.Spec
	path := field.NewPath("spec")
	engine := cmp.Or(s.Engine.Canonical(), hubv1.EngineBenthos)
	switch {
	case s.Config == "" && s.Engine != "":
		return resource.Invalid(field.Forbidden(path.Child("engine"), "requires spec.config"))
	case s.Config == "":
		return nil
	case s.ConfigVersion != "" && (c.Old == nil || s.ConfigVersion != c.Old.Spec.ConfigVersion):
		// An unchanged version is allowed, because a patch that sets spec.config keeps the stored one.
		return resource.Invalid(field.Forbidden(path.Child("config"), "cannot be combined with spec.configVersion"))
	case engine != hubv1.EngineBenthos && engine != hubv1.EngineProcess:
		return resource.Invalid(field.NotSupported(path.Child("engine"), resource.Truncate(string(engine)), []hubv1.Engine{hubv1.EngineBenthos, hubv1.EngineProcess}))
	}
	warnings, err := lintInline(ctx, c.Tx, linter, engine, s.Config)
	if err != nil {
		return err
	}
	c.Warnings = append(c.Warnings, warnings...)
	config, _, err := l.PublishConfig(c.Tx, engine, s.Config, "rollout "+resource.Truncate(c.Name), rest.CallerName(ctx))
	if err != nil {
		return err
	}
	s.ConfigVersion = config.Name
	s.Config = ""
	s.Engine = ""
	return nil
}

func defaultRollout(c *rolloutChange) {
	s := &c.New.Spec
	if c.Old != nil {
		// Applying a manifest again must not undo a retry, a pause or a cancellation. However, a new
		// config version does not inherit a cancellation.
		old := &c.Old.Spec
		s.Stream = cmp.Or(s.Stream, old.Stream)
		if s.Retries >= 0 { // leave a negative value for validation to reject
			s.Retries = max(s.Retries, old.Retries)
		}
		if s.Restarts >= 0 {
			s.Restarts = max(s.Restarts, old.Restarts)
		}
		if s.Accepts >= 0 {
			s.Accepts = max(s.Accepts, old.Accepts)
		}
		if old.State != hubv1.RolloutStateCanceled || s.ConfigVersion == old.ConfigVersion {
			s.State = cmp.Or(s.State, old.State)
		}
	}
	s.Stream = cmp.Or(s.Stream, c.Name)
	s.State = cmp.Or(s.State, hubv1.RolloutStateRunning)
	s.Canary = cmp.Or(s.Canary, "1")
	s.MaxUnavailable = cmp.Or(s.MaxUnavailable, "25%")
	s.SoakSeconds = cmp.Or(s.SoakSeconds, new(defaultSoakSeconds))
	s.ToleranceSeconds = cmp.Or(s.ToleranceSeconds, new(defaultToleranceSeconds))
	s.ProgressDeadlineSeconds = cmp.Or(s.ProgressDeadlineSeconds, defaultDeadlineSeconds)
}

func validateRollout(c *rolloutChange) (field.ErrorList, error) {
	s := &c.New.Spec
	path := field.NewPath("spec")
	errs := validateStrategy(s, path)
	if err := hubv1.ValidateID(s.Stream); err != nil {
		errs = append(errs, field.Invalid(path.Child("stream"), resource.Truncate(s.Stream), err.Error()))
	} else if c.Old != nil && s.Stream != c.Old.Spec.Stream {
		errs = append(errs, field.Forbidden(path.Child("stream"), "is immutable; create another rollout"))
	}
	errs = append(errs, hub.ValidateSelector(s.Selector, path.Child("selector"))...)
	if n := s.Replicas; n != nil && (*n < 0 || *n > hubv1.MaxReplicas) {
		errs = append(errs, field.Invalid(path.Child("replicas"), *n, fmt.Sprintf("must be between 0 and %d", hubv1.MaxReplicas)))
	}
	states := []hubv1.RolloutState{hubv1.RolloutStateRunning, hubv1.RolloutStatePaused, hubv1.RolloutStateCanceled}
	if !slices.Contains(states, s.State) {
		errs = append(errs, field.NotSupported(path.Child("state"), resource.Truncate(string(s.State)), states))
	}
	counter := func(name string, n int) {
		if n < 0 {
			errs = append(errs, field.Invalid(path.Child(name), n, "must not be negative"))
		}
	}
	counter("retries", s.Retries)
	counter("restarts", s.Restarts)
	counter("accepts", s.Accepts)
	counter("analysis.minMessages", s.Analysis.MinMessages)
	path = path.Child("configVersion")
	if s.ConfigVersion == "" {
		return append(errs, field.Required(path, "set spec.configVersion or spec.config")), nil
	}
	switch config, err := hub.Configs.Get(c.Tx, s.ConfigVersion); {
	case errors.Is(err, store.ErrNotFound):
		errs = append(errs, field.NotFound(path, resource.Truncate(s.ConfigVersion)))
	case err != nil:
		return nil, err
	case config.Spec.Engine == hubv1.EngineNode:
		errs = append(errs, field.Invalid(path, s.ConfigVersion, "is a node configuration, not a stream configuration"))
	}
	return errs, nil
}

func validateStrategy(s *hubv1.RolloutSpec, path *field.Path) (errs field.ErrorList) {
	amount := func(path *field.Path, a hubv1.Amount, least int) {
		if n, _, ok := a.Parse(); !ok || n < least {
			errs = append(errs, field.Invalid(path, resource.Truncate(string(a)),
				fmt.Sprintf("must be a whole number of at least %d, or a percentage from %d%% to 100%%", least, least)))
		}
	}
	amount(path.Child("canary"), s.Canary, 0)
	amount(path.Child("maxUnavailable"), s.MaxUnavailable, 1)
	if len(s.Waves) > maxWaves {
		return append(errs, field.TooMany(path.Child("waves"), len(s.Waves), maxWaves))
	}
	largest := map[bool]int{} // the largest percentage (true) and the largest count (false) so far
	for i, wave := range s.Waves {
		amount(path.Child("waves").Index(i), wave, 1)
		if n, percent, ok := wave.Parse(); ok && n > 0 {
			if n <= largest[percent] {
				errs = append(errs, field.Invalid(path.Child("waves").Index(i), string(wave), "must be larger than the earlier waves, because sizes are cumulative"))
			}
			largest[percent] = n
		}
	}
	seconds := func(name string, n int) {
		if n < 0 || n > maxRolloutSeconds {
			errs = append(errs, field.Invalid(path.Child(name), n, fmt.Sprintf("must be between 0 and %d (30 days)", maxRolloutSeconds)))
		}
	}
	seconds("soakSeconds", *s.SoakSeconds)
	seconds("progressDeadlineSeconds", s.ProgressDeadlineSeconds)
	seconds("toleranceSeconds", *s.ToleranceSeconds)
	seconds("analysis.maxWaitSeconds", s.Analysis.MaxWaitSeconds)
	seconds("analysis.warmUpSeconds", s.Analysis.WarmUpSeconds)
	percentage := func(name string, n float64) {
		if n < 0 || n > 100 {
			errs = append(errs, field.Invalid(path.Child("analysis", name), n, "must be between 0 and 100"))
		}
	}
	percentage("maxErrorIncreasePercent", s.Analysis.MaxErrorIncreasePercent)
	if n := s.Analysis.MinThroughputPercent; n != nil {
		percentage("minThroughputPercent", float64(*n))
	}
	return errs
}
