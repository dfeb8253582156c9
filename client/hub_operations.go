package client

import (
	"context"
	"net/http"
	"net/url"

	hubv1 "freehold.dev/freehold/api/hub"
)

// OperationFilter selects operations. Empty fields match everything.
type OperationFilter struct {
	Node, Resource, Operation, State, CorrelationID string
}

// Operations lists operations, newest first. A limit of 0 means no limit.
func (h Hub) Operations(ctx context.Context, f OperationFilter, limit int) ([]hubv1.Operation, error) {
	q := params{"node_id": f.Node, "resource_id": f.Resource, "operation": f.Operation, "state": f.State, "correlation_id": f.CorrelationID}
	return pages(ctx, h, api+"/operations", q, limit, func(o hubv1.Operation) string { return o.IntentID })
}

// Operation returns the operation with the given intent ID.
func (h Hub) Operation(ctx context.Context, intent string) (*hubv1.Operation, error) {
	return fetch[hubv1.Operation](ctx, h.c, api+"/operations/"+url.PathEscape(intent), nil)
}

// CancelOperation prevents further attempts. An attempt that was already dispatched may still take
// effect, and the operation records its outcome.
func (h Hub) CancelOperation(ctx context.Context, intent string, o MutationOptions) (*hubv1.Operation, error) {
	return mutate[hubv1.Operation](ctx, h, http.MethodDelete, api+"/operations/"+url.PathEscape(intent), nil, o)
}
