// Package ratelimit limits what each client can use: rates, concurrency and held resources.
package ratelimit

import (
	"net/netip"
	"sync"
	"time"

	"github.com/hashicorp/golang-lru/v2/simplelru"
	"golang.org/x/time/rate"
)

const maxKeys = 10_000

// Keyed holds a token bucket for each of the 10,000 most recently used keys. Any other key has a
// full bucket. It is safe for concurrent use.
type Keyed[K comparable] struct {
	burst    int
	interval time.Duration
	now      func() time.Time

	mu      sync.Mutex
	buckets *simplelru.LRU[K, *rate.Limiter]
}

// New returns a limiter whose buckets hold burst tokens and gain one token per interval.
func New[K comparable](burst int, interval time.Duration, now func() time.Time) *Keyed[K] {
	buckets, _ := simplelru.NewLRU[K, *rate.Limiter](maxKeys, nil) // fails only for a size below 1
	return &Keyed[K]{burst: burst, interval: interval, now: now, buckets: buckets}
}

// Take consumes a token and returns 0, or returns the time until a token is available.
func (k *Keyed[K]) Take(key K) (retryAfter time.Duration) {
	k.mu.Lock()
	defer k.mu.Unlock()
	bucket := k.bucket(key)
	now := k.now()
	retryAfter = k.delay(bucket, now)
	if retryAfter == 0 {
		bucket.ReserveN(now, 1)
	}
	return retryAfter
}

// Charge consumes n tokens, at most a full bucket, for work whose cost is known only afterward. It
// can leave the bucket in debt. A negative n adds tokens.
func (k *Keyed[K]) Charge(key K, n int) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.bucket(key).ReserveN(k.now(), min(n, k.burst))
}

func (k *Keyed[K]) bucket(key K) *rate.Limiter {
	bucket, ok := k.buckets.Get(key)
	if !ok {
		bucket = rate.NewLimiter(rate.Every(k.interval), k.burst)
		k.buckets.Add(key, bucket)
	}
	return bucket
}

// Delay returns what Take would return, without consuming a token.
func (k *Keyed[K]) Delay(key K) time.Duration {
	k.mu.Lock()
	defer k.mu.Unlock()
	if bucket, ok := k.buckets.Get(key); ok {
		return k.delay(bucket, k.now())
	}
	return 0
}

// Refund puts back a token that Take consumed.
func (k *Keyed[K]) Refund(key K) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if bucket, ok := k.buckets.Get(key); ok {
		bucket.ReserveN(k.now(), -1) // Reservation.Cancel ignores reservations in the past
		// Drop a full bucket, or a flood of refunded attempts could evict the exhausted ones.
		if bucket.TokensAt(k.now()) >= float64(k.burst) {
			k.buckets.Remove(key)
		}
	}
}

// Reset refills the bucket of key.
func (k *Keyed[K]) Reset(key K) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.buckets.Remove(key)
}

// delay returns the time until bucket has a token. It rounds to microseconds to hide floating-point
// error in the token count.
func (k *Keyed[K]) delay(bucket *rate.Limiter, now time.Time) time.Duration {
	missing := max(1-bucket.TokensAt(now), 0)
	return time.Duration(missing * float64(k.interval)).Round(time.Microsecond)
}

// ClientPrefix returns the network that one client is assumed to control: a single IPv4 address or
// an IPv6 /64. It returns the zero prefix for the zero address.
func ClientPrefix(addr netip.Addr) netip.Prefix {
	addr = addr.Unmap()
	prefix, _ := addr.Prefix(min(addr.BitLen(), 64)) // the length is always in range
	return prefix
}
