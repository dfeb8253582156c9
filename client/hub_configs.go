package client

import (
	"context"
	"net/http"
	"net/url"

	hubv1 "freehold.dev/freehold/api/hub"
)

// PublishConfig stores a config version, or returns the existing one with the same content. Use
// [Lints] to inspect the error for invalid content.
func (h Hub) PublishConfig(ctx context.Context, in hubv1.ConfigContent, o MutationOptions) (*hubv1.ConfigPublished, error) {
	return mutate[hubv1.ConfigPublished](ctx, h, http.MethodPost, api+"/config-versions", in, o)
}

// ValidateConfig checks a configuration without storing it.
func (h Hub) ValidateConfig(ctx context.Context, in hubv1.ConfigContent) (*hubv1.ConfigValidation, error) {
	return call[hubv1.ConfigValidation](ctx, h.c, request{Method: http.MethodPost, Path: api + "/config-versions/validate", Body: in})
}

// Configs lists config versions without their content, newest first. An empty engine matches all
// engines, and a limit of 0 means no limit.
func (h Hub) Configs(ctx context.Context, engine hubv1.Engine, limit int) ([]hubv1.ConfigVersion, error) {
	q := params{"engine": string(engine)}
	return pages(ctx, h, api+"/config-versions", q, limit, func(v hubv1.ConfigVersion) string { return v.ConfigVersion })
}

// Config returns a config version with its content.
func (h Hub) Config(ctx context.Context, version string) (*hubv1.ConfigVersion, error) {
	return fetch[hubv1.ConfigVersion](ctx, h.c, api+"/config-versions/"+url.PathEscape(version), nil)
}

// Components lists the components that pipelines can use, sorted by type and name.
func (h Hub) Components(ctx context.Context) ([]hubv1.PipelineComponent, error) {
	return pages(ctx, h, api+"/components", params{}, 0, func(c hubv1.PipelineComponent) string { return c.Type + "." + c.Name })
}
