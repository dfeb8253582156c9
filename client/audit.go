package client

import (
	"context"
	"strconv"
	"time"

	"freehold.dev/freehold/api/meta"
)

// AuditFilter selects audit entries. Empty fields match everything.
type AuditFilter struct {
	// Principal is a user name. Action is an OpenAPI operation ID.
	Principal, Action string
	// Resource is a kind, optionally followed by leading name segments: "tenant", "nodegroup/prod".
	Resource string
	// Outcome is accepted or rejected.
	Outcome       string
	CorrelationID string
	// Since is inclusive; Until is exclusive.
	Since, Until time.Time
}

func (f AuditFilter) query() params {
	q := params{"principal": f.Principal, "action": f.Action, "resource": f.Resource, "outcome": f.Outcome, "correlation_id": f.CorrelationID}
	for name, at := range map[string]time.Time{"since": f.Since, "until": f.Until} {
		if !at.IsZero() {
			q[name] = at.UTC().Format(time.RFC3339Nano)
		}
	}
	return q
}

// Audit returns up to limit audit entries, newest first. A limit of 0 returns all that the server
// can page through.
func (c *Client) Audit(ctx context.Context, f AuditFilter, limit int) ([]meta.AuditEntry, error) {
	entryID := func(e meta.AuditEntry) string { return strconv.FormatInt(e.ID, 10) }
	return pages(ctx, c.Hub(), api+"/audit", f.query(), limit, entryID)
}
