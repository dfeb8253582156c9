package agentapi

import (
	"cmp"
	"net/netip"
	"time"

	"freehold.dev/freehold/internal/kernel/ratelimit"
)

// Limits is a token bucket for failed credential requests per IPv4 address or IPv6 /64. Requests in
// flight are not counted, because a whole fleet may enroll at once from behind one address.
type Limits struct {
	// Failures is the burst size (default 20). Every is the refill interval (default 3s).
	Failures int
	Every    time.Duration
}

func (l Limits) newLimiter(now func() time.Time) *ratelimit.Keyed[netip.Prefix] {
	return ratelimit.New[netip.Prefix](cmp.Or(l.Failures, 20), cmp.Or(l.Every, 3*time.Second), now)
}
