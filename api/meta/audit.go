package meta

import (
	"encoding/json"
	"time"
)

// AuditEntry records one mutating request: its caller, origin and outcome.
type AuditEntry struct {
	ID            int64           `json:"id" doc:"The entry's sequence number."`
	Time          time.Time       `json:"time" doc:"When the entry was recorded."`
	Principal     string          `json:"principal" doc:"The user, or another caller such as node:NAME. Empty if the request was not authenticated."`
	Action        string          `json:"action" doc:"The operation ID, or an action such as issue-kubeconfig."`
	Resource      string          `json:"resource" doc:"A kind and a name: stream/node-a/orders."`
	ResourceUID   string          `json:"resource_uid,omitempty" doc:"The object's UID, which distinguishes objects that had the same name."`
	Address       string          `json:"address,omitempty" doc:"The client's IP address."`
	CorrelationID string          `json:"correlation_id,omitempty" doc:"The ID that identifies the request in the server's log."`
	Outcome       string          `json:"outcome" enum:"accepted,rejected" doc:"Whether the server accepted the request."`
	Code          string          `json:"code,omitempty" doc:"The reason for a rejection."`
	Detail        json.RawMessage `json:"detail,omitempty" doc:"Additional data, whose shape depends on the action."`
}
