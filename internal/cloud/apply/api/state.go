package api

import (
	"context"
	"net/http"

	cloudv1 "freehold.dev/freehold/api/cloud"
	cloudapi "freehold.dev/freehold/internal/cloud/api"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/kernel/rest"
)

// VersionPath identifies a version of a tenant's state.
type VersionPath struct {
	cloudapi.TenantPath
	Version int64 `path:"version" minimum:"1" doc:"The version."`
}

type (
	versionsOutput struct{ Body StateVersionList }
	versionOutput  struct{ Body cloudv1.StateVersion }
	stateOutput    struct {
		ContentType string `header:"Content-Type" doc:"The media type of the file."`
		Body        []byte
	}
)

// StateVersionList lists the retained versions of a tenant's state.
type StateVersionList struct {
	Items []cloudv1.StateVersion `json:"items" doc:"The retained versions of the state."`
	Total int                    `json:"total" doc:"The number of versions."`
}

func (s *service) registerState(a *rest.API) {
	const all, one = tenantPath + "/state/versions", tenantPath + "/state/versions/{version}"
	rest.Register(a, rest.Operation{
		Method: http.MethodGet, Path: all, ID: "list-state-versions", Access: rest.View, Tags: tags,
		Summary: "List the versions of a tenant's OpenTofu state", Description: "Newest first. The last 50 are kept.",
	}, s.versions)
	rest.Register(a, rest.Operation{
		Method: http.MethodGet, Path: one, ID: "get-state-version", Access: rest.Edit, Tags: tags, Produces: "application/json",
		Summary:     "Get a version of a tenant's OpenTofu state",
		Description: "Returns the state as stored, encrypted with the tenant's key. The API never returns that key.",
	}, s.version)
	rest.Register(a, rest.Operation{
		Method: http.MethodPost, Path: one + "/restore", ID: "restore-state-version", Access: rest.Edit, Tags: tags, MaxDuration: planTimeout,
		Summary: "Restore a version of a tenant's OpenTofu state",
		Description: "Copies the version to a new current version and starts an apply. " +
			"Fails with 409, naming the resources, if that apply would destroy any.",
	}, s.restore)
}

func (s *service) versions(ctx context.Context, in *cloudapi.TenantPath) (*versionsOutput, error) {
	found, err := s.Applies.StateVersions(ctx, in.Name)
	if err != nil {
		return nil, problem(err)
	}
	out := &versionsOutput{StateVersionList{Items: make([]cloudv1.StateVersion, len(found)), Total: len(found)}}
	for i := range found {
		out.Body.Items[i] = wireVersion(&found[i])
		out.Body.Items[i].Current = i == 0 && !found[i].Deleted
	}
	return out, nil
}

func (s *service) version(ctx context.Context, in *VersionPath) (*stateOutput, error) {
	body, err := s.Applies.StateVersion(ctx, in.Name, in.Version)
	if err != nil {
		return nil, problem(err)
	}
	return &stateOutput{"application/json", body}, nil
}

func (s *service) restore(ctx context.Context, in *VersionPath) (*versionOutput, error) {
	ctx, cancel := context.WithTimeout(ctx, planTimeout)
	defer cancel()
	next, err := s.Planner.RestoreState(ctx, in.Name, in.Version, s.Caller(ctx))
	if err != nil {
		return nil, problem(err)
	}
	out := &versionOutput{wireVersion(next)}
	out.Body.Current = true
	return out, nil
}

func wireVersion(v *apply.StateInfo) cloudv1.StateVersion {
	return cloudv1.StateVersion{
		Version: v.Version, Serial: v.Serial, StoredAt: v.StoredAt, Size: v.Size, Apply: v.Run, RestoredFrom: v.RestoredFrom,
	}
}
