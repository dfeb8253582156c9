package meta

import (
	"encoding/json"
	"time"
)

// AuditEntry records one mutating request: its caller, origin and outcome.
type AuditEntry struct {
	ID            int64           `json:"id"`
	Time          time.Time       `json:"time"`
	Principal     string          `json:"principal" doc:"The user; empty if the request was not authenticated."`
	Action        string          `json:"action" doc:"The operation ID, or an action such as issue-kubeconfig."`
	Resource      string          `json:"resource" doc:"A kind and a name: stream/node-a/orders."`
	ResourceUID   string          `json:"resource_uid,omitempty"`
	Address       string          `json:"address,omitempty"`
	CorrelationID string          `json:"correlation_id,omitempty"`
	Outcome       string          `json:"outcome" enum:"accepted,rejected"`
	Code          string          `json:"code,omitempty" doc:"The reason for a rejection."`
	Detail        json.RawMessage `json:"detail,omitempty"`
}
