package api

import (
	"context"
	"fmt"
	"net/http"
	"slices"

	"k8s.io/apimachinery/pkg/labels"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/problem"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// maxDescription is in bytes.
	maxDescription = 1024
	// maxConfigBody allows for JSON escaping, which expands a byte to at most six.
	maxConfigBody = 6*hubv1.MaxConfigSize + 64<<10
)

var engines = []hubv1.Engine{hubv1.EngineBenthos, hubv1.EngineProcess, hubv1.EngineNode}

type (
	configList struct {
		rest.NumberedPage
		Engine string `query:"engine" doc:"Filter by engine: benthos, process or node."`
	}
	componentList struct {
		rest.NumberedPage
		Type string `query:"type" enum:"buffer,cache,input,output,processor,rate_limit,scanner" doc:"Filter by type."`
	}
	configPath struct {
		ID string `path:"config_version" doc:"Name of the config version, such as cfg-17."`
	}
	configOutput struct{ Body hubv1.ConfigVersion }
	configCreate struct {
		MutationHeaders
		Body hubv1.ConfigContent
	}
	configValidate   struct{ Body hubv1.ConfigContent }
	validationOutput struct{ Body hubv1.ConfigValidation }
)

// lintDetails are the error details for invalid content.
type lintDetails struct {
	Lints []hubv1.Lint `json:"lints"`
}

func (s *service) registerConfigs(a *rest.API) {
	tag := routeGroup("ConfigVersions")
	rest.Register(a, tag.get(configsPath, "list-config-versions", "List config versions, newest first"), s.listConfigs)
	rest.Register(a, tag.get(configsPath+"/{config_version}", "get-config-version", "Get a config version with its content"), s.getConfig)
	publish := tag.write(http.MethodPost, configsPath, "publish-config-version", http.StatusCreated, "Publish a config version",
		"Config versions are immutable. Publishing identical content returns the existing version with status 200. "+
			"Invalid content is rejected with the errors in details.lints.")
	publish.MaxBody = maxConfigBody
	rest.Register(a, publish, s.publishConfig)
	validate := tag.write(http.MethodPost, configsPath+"/validate", validateID, http.StatusOK, "Validate a configuration", "Stores nothing.")
	validate.Access, validate.MaxBody = rest.View, maxConfigBody
	rest.Register(a, validate, s.validateConfig)
	rest.Register(a, tag.get(componentsPath, "list-components", "List the components that pipelines can use"), s.listComponents)
}

func (s *service) listComponents(_ context.Context, in *componentList) (*page[hubv1.PipelineComponent], error) {
	all := slices.DeleteFunc(s.Components(), func(c hubv1.PipelineComponent) bool { return in.Type != "" && c.Type != in.Type })
	offset, limit := in.Bounds()
	start := min(offset, len(all))
	end := min(offset+limit, len(all))
	items := nonNil(all[start:end])
	return &page[hubv1.PipelineComponent]{Body: meta.Page[hubv1.PipelineComponent]{Items: items, Page: in.Page, PageSize: limit, Total: len(all)}}, nil
}

func (s *service) listConfigs(ctx context.Context, in *configList) (*page[hubv1.ConfigVersion], error) {
	q := store.Query{NewestFirst: true}
	if engine := hubv1.Engine(in.Engine).Canonical(); engine != "" {
		if err := oneOf("engine", engine, engines); err != nil {
			return nil, err
		}
		q.Selector = labels.SelectorFromValidatedSet(labels.Set{hub.LabelEngine: string(engine)})
	}
	return listPage(ctx, s.Store, hub.Configs, q, in.NumberedPage, func(_ store.Reader, c *hub.Config) (hubv1.ConfigVersion, error) {
		return wireConfig(c), nil
	})
}

func (s *service) getConfig(ctx context.Context, in *configPath) (*configOutput, error) {
	out := &configOutput{}
	err := s.Store.View(ctx, func(r store.Reader) error {
		c, content, err := s.Ledger.ConfigContent(r, in.ID)
		if err != nil {
			return err
		}
		out.Body = wireConfig(c)
		out.Body.Content = content
		return nil
	})
	return out, err
}

// validateContent checks the request fields and resolves an engine alias. It does not lint.
func validateContent(in *hubv1.ConfigContent) error {
	in.Engine = in.Engine.Canonical()
	causes := validateEnum("engine", in.Engine, engines)
	switch {
	case in.Content == "":
		causes = append(causes, rest.Cause{Field: "content", Message: "is required"})
	case len(in.Content) > hubv1.MaxConfigSize:
		causes = append(causes, rest.Cause{Field: "content", Message: fmt.Sprintf("must not be longer than %d bytes", hubv1.MaxConfigSize)})
	}
	if len(in.Description) > maxDescription {
		causes = append(causes, rest.Cause{Field: "description", Message: fmt.Sprintf("must not be longer than %d bytes", maxDescription)})
	}
	return problem.Invalid(causes...)
}

func (s *service) publishConfig(ctx context.Context, in *configCreate) (*response[hubv1.ConfigPublished], error) {
	m, err := s.begin(ctx, in.Body)
	if err != nil {
		return nil, err
	}
	warnings, err := ValidateConfig(ctx, s.Linter, &in.Body)
	if err != nil {
		return nil, err
	}
	return commit(ctx, m, http.StatusCreated, func(tx store.Tx) (*change[hubv1.ConfigPublished], error) {
		c, created, err := s.Ledger.PublishConfig(tx, in.Body.Engine, in.Body.Content, in.Body.Description, m.caller.User)
		if err != nil {
			return nil, err
		}
		out := &change[hubv1.ConfigPublished]{
			body:     hubv1.ConfigPublished{ConfigVersion: c.Name, Digest: c.Spec.Digest, Engine: c.Spec.Engine, Warnings: warnings},
			location: configsPath + "/" + c.Name,
			kind:     kindConfig, name: c.Name, uid: c.UID, detail: map[string]any{"digest": c.Spec.Digest, "created": created},
		}
		if !created {
			out.status = http.StatusOK
		}
		return out, nil
	})
}

// ValidateConfig returns an error unless the content can be published: a 422 problem if it is invalid,
// or else the error of the linter. It also resolves an engine alias in in.Engine.
func ValidateConfig(ctx context.Context, linter Linter, in *hubv1.ConfigContent) (warnings []hubv1.Lint, _ error) {
	if err := validateContent(in); err != nil {
		return nil, err
	}
	found, err := linter.Lint(ctx, in.Engine, in.Content)
	if err != nil {
		return nil, err
	}
	errs, warnings := hubv1.SplitLints(found)
	if len(errs) > 0 {
		return nil, problem.New(http.StatusUnprocessableEntity, hubv1.CodeValidationFailed, lintSummary(errs), lintDetails{errs})
	}
	return warnings, nil
}

func lintSummary(found []hubv1.Lint) string {
	first := found[0]
	at := ""
	if first.Line > 0 {
		at = fmt.Sprintf("line %d, column %d: ", first.Line, first.Column)
	}
	if len(found) == 1 {
		return "invalid configuration: " + at + first.MessageWithField()
	}
	return fmt.Sprintf("invalid configuration (%d errors); first error: %s%s", len(found), at, first.MessageWithField())
}

func (s *service) validateConfig(ctx context.Context, in *configValidate) (*validationOutput, error) {
	if err := validateContent(&in.Body); err != nil {
		return nil, err
	}
	found, err := s.Linter.Lint(ctx, in.Body.Engine, in.Body.Content)
	if err != nil {
		return nil, err
	}
	errs, warnings := hubv1.SplitLints(found)
	return &validationOutput{hubv1.ConfigValidation{Valid: len(errs) == 0, Lints: nonNil(errs), Warnings: warnings}}, nil
}
