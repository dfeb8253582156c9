// Package api serves applies, plans and OpenTofu state versions.
package api

import (
	"context"
	"errors"
	"net/http"

	cloudv1 "freehold.dev/freehold/api/cloud"
	cloudapi "freehold.dev/freehold/internal/cloud/api"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// Runner is the part of [apply.Service] that the API uses. Its errors wrap [store.ErrNotFound] for
// an unknown tenant, apply or version, and cloud.ErrRefused if the current state forbids the action.
type Runner interface {
	Log(ctx context.Context, tenant, id string) (*apply.Log, error)
	Cancel(ctx context.Context, tenant, id, by string) (*cloudv1.Apply, error)
	Approve(ctx context.Context, tenant, plan, by string) (*cloudv1.Approval, error)
	Retry(ctx context.Context, tenant, by string) (bool, error)
	Override(ctx context.Context, tenant, halt, by string) (*cloudv1.Halt, error)
	StateVersions(ctx context.Context, tenant string) ([]apply.StateInfo, error)
	StateVersion(ctx context.Context, tenant string, version int64) ([]byte, error)
}

// Planner operates on a tenant's desired configuration. It returns the same errors as [Runner], or
// an [apply.PlanError] if planning fails.
type Planner interface {
	Plan(ctx context.Context, tenant string) (*apply.Plan, error)
	RestoreState(ctx context.Context, tenant string, version int64, by string) (*apply.StateInfo, error)
}

// Config holds the dependencies of the API. All fields are required.
type Config struct {
	Store   store.Store
	Applies Runner
	Planner Planner
	// Caller returns the name of the authenticated user.
	Caller func(context.Context) string
}

type service struct{ Config }

const tenantPath = "/api/v1/tenants/{name}"

var tags = []string{"Applies"}

// Register adds the routes to the API that owns /api/v1.
func Register(a *rest.API, config Config) {
	s := &service{config}
	s.registerApplies(a)
	s.registerPlan(a)
	s.registerState(a)
}

// problem maps the errors of the apply service to responses.
func problem(err error) error {
	var planErr *apply.PlanError
	switch {
	case errors.As(err, &planErr):
		return rest.Conflict("%s", planErr)
	case errors.Is(err, apply.ErrNoLog):
		return &rest.Problem{Status: http.StatusGone, Message: err.Error()}
	case errors.Is(err, context.DeadlineExceeded):
		return rest.Unavailable("plan timed out after %s; check whether it was queued behind other applies", planTimeout)
	}
	return cloudapi.ConflictIfRefused(err)
}
