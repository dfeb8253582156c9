package api

import (
	"context"
	"net/http"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	cloudapi "freehold.dev/freehold/internal/cloud/api"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/kernel/rest"
)

const planTimeout = 5 * time.Minute

type planOutput struct{ Body cloudv1.Plan }

func (s *service) registerPlan(a *rest.API) {
	rest.Register(a, rest.Operation{
		Method: http.MethodPost, Path: tenantPath + "/plan", ID: "plan-tenant", Access: rest.Edit, Tags: tags, MaxDuration: planTimeout,
		Summary:     "Preview the next apply",
		Description: "Plans the current spec without changing anything. Secrets are redacted. Times out after five minutes.",
	}, s.plan)
}

func (s *service) plan(ctx context.Context, in *cloudapi.TenantPath) (*planOutput, error) {
	ctx, cancel := context.WithTimeout(ctx, planTimeout)
	defer cancel()
	planned, err := s.Planner.Plan(ctx, in.Name)
	if err != nil {
		return nil, problem(err)
	}
	return &planOutput{wirePlan(planned)}, nil
}

func wirePlan(p *apply.Plan) cloudv1.Plan {
	w := cloudv1.Plan{
		Summary: p.Summary,
		Changes: append([]cloudv1.PlanChange{}, p.Changes...),
		Blocked: slices.ContainsFunc(p.Changes, func(c cloudv1.PlanChange) bool { return c.Blocked }),
	}
	if w.Blocked {
		w.ID = p.ID
	}
	return w
}
