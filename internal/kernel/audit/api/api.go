// Package api serves the audit trail to administrators.
package api

import (
	"context"
	"net/http"
	"time"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type listInput struct {
	rest.NumberedPage
	Principal     string    `query:"principal" doc:"Filter by user name."`
	Action        string    `query:"action" doc:"Filter by operation ID."`
	Resource      string    `query:"resource" doc:"Filter by resource path prefix: stream, stream/node-a or stream/node-a/orders."`
	Outcome       string    `query:"outcome" enum:"accepted,rejected" doc:"Filter by outcome."`
	CorrelationID string    `query:"correlation_id" doc:"Filter by correlation ID."`
	Since         time.Time `query:"since" doc:"Inclusive start time, in RFC 3339 format."`
	Until         time.Time `query:"until" doc:"Exclusive end time, in RFC 3339 format."`
}

type listOutput struct {
	Body meta.Page[meta.AuditEntry]
}

// Register adds GET /api/v1/audit.
func Register(a *rest.API, s store.Store) {
	rest.Register(a, rest.Operation{
		Method: http.MethodGet, Path: "/api/v1/audit", ID: "list-audit", Access: rest.Admin, AnyReplica: true, Tags: []string{"Audit"},
		Summary: "List audit entries",
		Description: "Lists up to 10000 matching entries, newest first; use until to reach older ones. Accepted changes are " +
			"recorded atomically with the change. Rejected requests are recorded asynchronously, on a best-effort basis.",
	}, func(ctx context.Context, in *listInput) (*listOutput, error) {
		offset, limit := in.Bounds()
		page, err := audit.List(ctx, s, audit.Filter{
			Principal: in.Principal, Action: in.Action, Resource: in.Resource, Outcome: audit.Outcome(in.Outcome),
			CorrelationID: in.CorrelationID, Since: in.Since, Until: in.Until,
		}, offset, limit)
		if err != nil {
			return nil, err
		}
		out := &listOutput{meta.Page[meta.AuditEntry]{
			Items: make([]meta.AuditEntry, len(page.Entries)), Page: in.Page, PageSize: limit, Total: page.Total,
		}}
		for i := range page.Entries {
			out.Body.Items[i] = wire(&page.Entries[i])
		}
		return out, nil
	})
}

func wire(e *audit.Entry) meta.AuditEntry {
	return meta.AuditEntry{
		ID: e.ID, Time: e.Time, Principal: e.Principal, Action: e.Action, Resource: e.Resource(), ResourceUID: e.UID,
		Address: e.Address, CorrelationID: e.CorrelationID, Outcome: string(e.Outcome), Code: e.Code, Detail: e.Detail,
	}
}
