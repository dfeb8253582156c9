package api

import (
	"context"
	"math"
	"net/http"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	cloudapi "freehold.dev/freehold/internal/cloud/api"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/summary"
)

// Applies defines the Apply kind.
func Applies() *resource.Definition[struct{}, cloudv1.Apply] {
	return &resource.Definition[struct{}, cloudv1.Apply]{
		Info: &resource.Info{
			Kind: "Apply", Singular: "apply", Plural: "applies",
			Description: "An apply is one OpenTofu run for a tenant.",
			Storage:     cloud.Applies.Kind,
			Manifests:   meta.ManifestRules{Reason: "they are records of the past"},
			Parent:      cloudapi.TenantInfo,
			ParentLabel: cloudv1.LabelTenant,
			Verbs:       []meta.Verb{meta.VerbWatch},
			CustomVerbs: []meta.Verb{meta.VerbList, meta.VerbGet},
			NewestFirst: true,
			// A failed apply is only history. If the problem persists, the tenant is reported as unhealthy.
			Health: summary.Rules{meta.ConditionStalled: meta.HealthIdle},
			Columns: []meta.Column{
				{Name: "RESULT", JSONPath: "{.status.result}"},
				{Name: "TRIGGER", JSONPath: "{.status.trigger}"},
				{Name: "PLAN", JSONPath: "+{.status.plan.add} ~{.status.plan.change} -{.status.plan.destroy}"},
				{Name: "SECONDS", JSONPath: "{.status.seconds}"},
				{Name: "PHASE", JSONPath: "{.status.phase}", Wide: true},
				{Name: "ERROR", JSONPath: "{.status.error}", Wide: true},
			},
		},
		Convert: func(obj meta.Resource[struct{}, cloudv1.Apply]) any { return wireApply(obj) },
	}
}

func wireApply(obj meta.Resource[struct{}, cloudv1.Apply]) cloudv1.ApplyObject {
	a := obj.Status
	if a.FinishedAt == nil {
		a.Seconds = time.Since(a.StartedAt).Seconds()
	}
	a.Seconds = math.Round(a.Seconds*1000) / 1000

	ready := meta.Condition{Type: meta.ConditionReady, Status: meta.ConditionFalse, Reason: a.Result, Message: a.Error, LastTransitionTime: a.StartedAt}
	if a.Result == string(tofu.Succeeded) && a.FinishedAt != nil {
		ready.Status = meta.ConditionTrue
		ready.LastTransitionTime = *a.FinishedAt
	}
	readiness := meta.Readiness{ObservedGeneration: obj.Metadata.Generation, Conditions: []meta.Condition{ready}}
	if a.FinishedAt != nil && ready.Status != meta.ConditionTrue {
		readiness.Conditions = append(readiness.Conditions, meta.Condition{
			Type: meta.ConditionStalled, Status: meta.ConditionTrue, Reason: a.Result, Message: a.Error, LastTransitionTime: *a.FinishedAt,
		})
	}
	return cloudv1.ApplyObject{
		APIVersion: obj.APIVersion, Kind: obj.Kind, Metadata: obj.Metadata,
		Status: cloudv1.ApplyStatus{Apply: a, Readiness: readiness},
	}
}

type (
	applyPath struct {
		cloudapi.TenantPath
		ID string `path:"id" doc:"The apply's ID."`
	}
	listInput struct {
		cloudapi.TenantPath
		rest.ListInput
	}
	requestInput struct {
		cloudapi.TenantPath
		Body cloudv1.ApplyRequest
	}
	applyList     meta.List[cloudv1.ApplyObject]
	applyOutput   struct{ Body cloudv1.ApplyObject }
	requestOutput struct{ Body cloudv1.ApplyRequested }
)

func (s *service) registerApplies(a *rest.API) {
	const all, one = tenantPath + "/applies", tenantPath + "/applies/{id}"
	rest.Register(a, rest.Operation{
		Method: http.MethodGet, Path: all, ID: "list-applies", Access: rest.View, AnyReplica: true, Tags: tags,
		Summary:     "List a tenant's applies",
		Description: "Returns the queued or running apply and the last 200 finished ones, newest first.",
	}, s.list)
	rest.Register(a, rest.Operation{
		Method: http.MethodGet, Path: one, ID: "get-apply", Access: rest.View, AnyReplica: true, Tags: tags, Summary: "Get an apply",
	}, s.get)
	rest.Register(a, rest.Operation{
		Method: http.MethodGet, Path: one + "/log", ID: "get-apply-log", Access: rest.View, AnyReplica: true, Tags: tags, Produces: "text/plain",
		Summary:     "Get an apply's log",
		Description: "Streams OpenTofu's output, with secrets redacted, until the apply finishes. The logs of the last ten applies are kept.",
	}, s.log)
	rest.Register(a, rest.Operation{
		Method: http.MethodPost, Path: all, ID: "request-apply", Access: rest.Edit, Tags: tags, Status: http.StatusAccepted,
		Summary: "Approve a blocked plan, override a halt, or retry",
		Description: "With approve, approves exactly the plan with that ID; a different plan needs its own approval. " +
			"With override, lets the operation proceed that the halt with that ID has stopped; a later halt needs its own override. " +
			"With an empty object, immediately retries a failed, canceled or blocked apply, and failed updates of machines.",
	}, s.request)
	rest.Register(a, rest.Operation{
		Method: http.MethodDelete, Path: one, ID: "cancel-apply", Access: rest.Edit, Tags: tags, Status: http.StatusAccepted,
		Summary: "Cancel an apply",
		Description: "OpenTofu finishes its current operations and saves its state. No apply starts until the spec changes " +
			"or one is requested. The apply that destroys a deleted tenant cannot be canceled.",
	}, s.cancel)
}

func (s *service) list(ctx context.Context, in *listInput) (*resource.Response[applyList], error) {
	page, err := Applies().List(ctx, s.Store, in.Name, in.ListInput)
	list := applyList{Metadata: page.Metadata, Total: page.Total, Items: make([]cloudv1.ApplyObject, len(page.Items))}
	for i, obj := range page.Items {
		list.Items[i] = wireApply(obj)
	}
	return &resource.Response[applyList]{Body: list}, err
}

func (s *service) get(ctx context.Context, in *applyPath) (*applyOutput, error) {
	obj, err := Applies().Read(ctx, s.Store, resource.Ref{Parent: in.Name, Name: in.ID})
	return &applyOutput{wireApply(obj)}, err
}

func (s *service) log(ctx context.Context, in *applyPath) (*rest.Stream, error) {
	l, err := s.Applies.Log(ctx, in.Name, in.ID)
	if err != nil {
		return nil, problem(err)
	}
	return rest.TextStream(l.Next, nil), nil
}

func (s *service) request(ctx context.Context, in *requestInput) (*requestOutput, error) {
	by := s.Caller(ctx)
	switch {
	case in.Body.Approve != "" && in.Body.Override != "":
		return nil, resource.Invalid(field.Forbidden(field.NewPath("override"), "cannot be combined with approve"))
	case in.Body.Override != "":
		halt, err := s.Applies.Override(ctx, in.Name, in.Body.Override, by)
		return &requestOutput{cloudv1.ApplyRequested{Overridden: halt}}, problem(err)
	case in.Body.Approve == "":
		retried, err := s.Applies.Retry(ctx, in.Name, by)
		return &requestOutput{cloudv1.ApplyRequested{Retried: retried}}, problem(err)
	}
	approval, err := s.Applies.Approve(ctx, in.Name, in.Body.Approve, by)
	return &requestOutput{cloudv1.ApplyRequested{Approval: approval}}, problem(err)
}

func (s *service) cancel(ctx context.Context, in *applyPath) (*applyOutput, error) {
	// Read the metadata first, because canceling a queued apply deletes it.
	obj, err := Applies().Read(ctx, s.Store, resource.Ref{Parent: in.Name, Name: in.ID})
	if err != nil {
		return nil, err
	}
	canceled, err := s.Applies.Cancel(ctx, in.Name, in.ID, s.Caller(ctx))
	if err != nil {
		return nil, problem(err)
	}
	obj.Status = *canceled
	return &applyOutput{wireApply(obj)}, nil
}
