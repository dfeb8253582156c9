package identity

import (
	"net/netip"
	"strings"
	"time"

	"freehold.dev/freehold/internal/kernel/ratelimit"
	"freehold.dev/freehold/internal/kernel/resource"
)

// Token bucket parameters for failed logins.
const (
	userBurst, userInterval       = 5, 20 * time.Second // per username and client address
	addressBurst, addressInterval = 50, 2 * time.Second // per client address
)

// loginLimiter limits failed logins. Each attempt takes its tokens before the password is checked,
// so that concurrent guesses cannot exceed the limit.
type loginLimiter struct {
	users     *ratelimit.Keyed[loginKey]
	addresses *ratelimit.Keyed[netip.Prefix]
	checks    *ratelimit.Semaphore[netip.Prefix]
}

type loginKey struct {
	user    string
	address netip.Prefix
}

func newLoginKey(user string, address netip.Addr) loginKey {
	return loginKey{strings.ToLower(resource.Truncate(user)), ratelimit.ClientPrefix(address)}
}

func newLoginLimiter(now func() time.Time) loginLimiter {
	return loginLimiter{
		users:     ratelimit.New[loginKey](userBurst, userInterval, now),
		addresses: ratelimit.New[netip.Prefix](addressBurst, addressInterval, now),
		checks:    ratelimit.NewSemaphore[netip.Prefix](1),
	}
}

// take returns zero if the attempt is allowed, or else the time to wait.
func (l loginLimiter) take(key loginKey) time.Duration {
	if wait := l.users.Take(key); wait > 0 {
		return wait
	}
	wait := l.addresses.Take(key.address)
	if wait > 0 {
		l.users.Refund(key)
	}
	return wait
}

// refund returns the tokens of an attempt that was not a wrong guess.
func (l loginLimiter) refund(key loginKey) {
	l.users.Refund(key)
	l.addresses.Refund(key.address)
}
