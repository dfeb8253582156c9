package api

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"

	"k8s.io/apimachinery/pkg/util/validation/field"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/hub/problem"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// ManifestKinds returns the kinds Node and Stream, for exports and sets of manifests.
func ManifestKinds(config Config) []resource.ManifestKind {
	s := newService(config)
	return []resource.ManifestKind{
		nodeManifests{manifestKind[manifestConfig]{nodeInfo, s}},
		streamManifests{manifestKind[streamSpec]{streamInfo, s}},
	}
}

// manifestKind is what nodes and streams have in common. S is the spec of their manifests.
type manifestKind[S any] struct {
	*resource.Info
	*service
}

func (manifestKind[S]) CheckSpec(spec json.RawMessage) error {
	_, err := resource.DecodeSpec[S](spec)
	return err
}

// decode returns the spec of m, and checks its metadata.
func (manifestKind[S]) decode(m *meta.Manifest) (S, error) {
	spec, err := resource.DecodeSpec[S](m.Spec)
	return spec, cmp.Or(err, validateMetadata(m))
}

// manifestConfig is the configuration in the manifest of a node, stream or rollout.
type manifestConfig struct {
	Engine hubv1.Engine `json:"engine,omitempty"`
	// Config is nil to keep the current configuration.
	Config        *string `json:"config,omitempty"`
	ConfigVersion string  `json:"configVersion,omitempty"`
}

// inlineConfig returns the content of a config version, which may be empty.
func inlineConfig(r store.Reader, l *ledger.Ledger, version string) (manifestConfig, error) {
	if version == "" {
		return manifestConfig{}, nil
	}
	config, content, err := l.ConfigContent(r, version)
	if err != nil {
		return manifestConfig{}, err
	}
	return manifestConfig{Engine: config.Spec.Engine, Config: &content}, nil
}

// keeps reports whether c leaves an object at its current config version. It rejects the name of any
// other version, because the manifest may come from a server on which that name had another meaning.
func (c manifestConfig) keeps(w *resource.SetWrite, current string) (bool, error) {
	const advice = "names different content on each server; use spec.config or spec.configFile, with the output of 'freehold export config-version'"
	switch {
	case c.ConfigVersion != "" && c.ConfigVersion != current:
		return false, resource.Invalid(field.Invalid(field.NewPath("spec", "configVersion"), resource.Truncate(c.ConfigVersion), advice))
	case c.ConfigVersion != "":
		w.Warnings = append(w.Warnings, "spec.configVersion "+advice)
	}
	if c.Config == nil || current == "" {
		return c.Config == nil, nil
	}
	stored, err := hub.Configs.Get(w.Tx, current)
	if err != nil {
		return false, fmt.Errorf("read config version %s: %w", current, err)
	}
	return stored.Spec.Engine == c.Engine.Canonical() && stored.Spec.Digest == hubv1.Digest(*c.Config), nil
}

// lintInline returns an error with a cause for each mistake in the content of spec.config.
func lintInline(ctx context.Context, tx *resource.Tx, linter Linter, engine hubv1.Engine, content string) (warnings []string, _ error) {
	if len(content) > hubv1.MaxConfigSize {
		return nil, resource.Invalid(field.TooLong(field.NewPath("spec", "config"), "", hubv1.MaxConfigSize))
	}
	type lintResult struct {
		found []hubv1.Lint
		err   error
	}
	result := resource.Compute(tx.Shared(), "lint:"+string(engine)+hubv1.Digest(content), func() (r lintResult) {
		r.found, r.err = linter.Lint(ctx, engine, content)
		return r
	})
	errs, found := hubv1.SplitLints(result.found)
	var causes []rest.Cause
	for _, lint := range errs {
		causes = append(causes, rest.Cause{Field: "spec.config", Message: lintSummary([]hubv1.Lint{lint})})
	}
	if len(causes) > 0 {
		return nil, rest.Invalid(causes...)
	}
	for _, w := range found {
		warnings = append(warnings, fmt.Sprintf("spec.config, line %d: %s", w.Line, w.MessageWithField()))
	}
	return warnings, result.err
}

// publishManifest returns the config version that c asks for, or "" for none.
func (s *service) publishManifest(ctx context.Context, w *resource.SetWrite, c manifestConfig, current string, allowed ...hubv1.Engine) (string, error) {
	if keeps, err := c.keeps(w, current); keeps || err != nil {
		return current, err
	}
	if *c.Config == "" {
		return "", nil
	}
	engine := c.Engine.Canonical()
	if err := oneOf("spec.engine", engine, allowed); err != nil {
		return "", err
	}
	warnings, err := lintInline(ctx, w.Tx, s.Linter, engine, *c.Config)
	if err != nil {
		return "", err
	}
	w.Warnings = append(w.Warnings, warnings...)
	config, created, err := s.Ledger.PublishConfig(w.Tx, engine, *c.Config, "", rest.CallerName(ctx))
	if err != nil {
		return "", asProblem(err)
	}
	return config.Name, s.record(ctx, w, "publish-config-version", change[Empty]{
		kind: kindConfig, name: config.Name, uid: config.UID, detail: map[string]any{"digest": config.Spec.Digest, "created": created},
	})
}

// declareManifest creates and audits a new generation of a stream or node configuration.
func (s *service) declareManifest(ctx context.Context, w *resource.SetWrite, action string, d ledger.Mutation) error {
	d.Principal, d.CorrelationID = rest.CallerName(ctx), rest.RequestID(ctx)
	intent, err := s.Ledger.Declare(w.Tx, d)
	if err != nil {
		return asProblem(err)
	}
	return s.record(ctx, w, action, change[Empty]{
		kind: kindStream, name: hubv1.StreamName(d.Node, d.Resource),
		detail: auditDetail{IntentID: intent.ID, Generation: intent.Generation, State: intent.Desired.State, ConfigVersion: intent.Desired.ConfigVersion},
	})
}

// record appends the audit entry of the operation that has the same effect.
func (s *service) record(ctx context.Context, w *resource.SetWrite, action string, c change[Empty]) error {
	return appendAudit(rest.WithOperationID(ctx, action), w.Tx, &mutation{caller: s.Caller(ctx), now: s.Now().UTC()}, &c)
}

// asProblem converts the Hub's errors, which the route for manifests does not know.
func asProblem(err error) error {
	if p := problem.FromError(err); p != nil {
		return p
	}
	return err
}

// validateMetadata checks the name and annotations of a node or stream.
func validateMetadata(m *meta.Manifest) error {
	path := field.NewPath("metadata")
	_, errs := hubv1.PatchAnnotations(nil, hubv1.Changes(nil, m.Annotations), path.Child("annotations"))
	if err := hubv1.ValidateID(m.Name); err != nil {
		errs = append(errs, field.Invalid(path.Child("name"), resource.Truncate(m.Name), err.Error()))
	}
	return resource.Invalid(errs...)
}

// noteCredentials explains how to keep credentials out of spec.config, if it was redacted or is in doubt.
func noteCredentials(e *resource.Export) {
	switch config, _ := e.Spec["config"].(string); {
	case config == meta.Redacted:
		e.Notes = append(e.Notes, "to export spec.config, replace its credentials with ${secret:NAME}")
	case resource.SeemsSecret(config):
		e.Notes = append(e.Notes, "spec.config is exported as it is, but may contain a credential; replace that with ${secret:NAME}")
	}
}

func declared(m *store.Metadata, labels map[string]string, spec any, deleting bool) (d *resource.Declared, err error) {
	d = &resource.Declared{Labels: labels, Annotations: wireAnnotations(m), Deleting: deleting}
	d.Spec, err = json.Marshal(spec)
	return d, err
}

// rolloutFromManifest keeps the version of a rollout whose content is unchanged.
func rolloutFromManifest(w *resource.SetWrite, spec *hubv1.RolloutSpec, old hubv1.RolloutSpec) error {
	c := manifestConfig{Engine: cmp.Or(spec.Engine, hubv1.EngineBenthos), Config: &spec.Config, ConfigVersion: spec.ConfigVersion}
	if spec.Config == "" && spec.ConfigVersion == "" {
		return resource.Invalid(field.Required(field.NewPath("spec", "config"), ""))
	}
	keeps, err := c.keeps(w, old.ConfigVersion)
	if keeps {
		spec.ConfigVersion = old.ConfigVersion
		spec.Config, spec.Engine = "", ""
	}
	return err
}

func exportRollout(_ store.Reader, r *hub.Rollout, e *resource.Export) error {
	if r.Spec.State == hubv1.RolloutStateRunning {
		delete(e.Spec, "state") // otherwise, applying the export would end a later pause
	}
	if r.Status.Failure != nil {
		e.Notes = append(e.Notes, "spec.config is a version that failed and was rolled back; another server would try it again")
	}
	noteCredentials(e)
	return nil
}
