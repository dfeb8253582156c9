package ratelimit

import (
	"net/netip"
	"testing"
	"time"

	"pgregory.net/rapid"

	"freehold.dev/freehold/internal/testkit/property"
)

func TestEvictsLeastRecentlyUsed(t *testing.T) {
	limiter := New[int](1, time.Second, func() time.Time { return time.Unix(0, 0) })
	limiter.Take(-1)
	for i := range 3 * maxKeys {
		limiter.Take(i)
		if limiter.Take(-1) == 0 {
			t.Fatal("an active key was evicted")
		}
	}
	if n := limiter.buckets.Len(); n != maxKeys {
		t.Errorf("got %d keys, want %d", n, maxKeys)
	}
}

func TestRefund(t *testing.T) {
	now := time.Unix(0, 0)
	limiter := New[string](1, time.Minute, func() time.Time { return now })
	limiter.Take("a")
	now = now.Add(time.Second)
	limiter.Refund("a")
	limiter.Refund("a")
	if first, second := limiter.Take("a"), limiter.Take("a"); first != 0 || second != time.Minute {
		t.Errorf("Take = %v, then %v; want 0s, then 1m", first, second)
	}
}

// No window grants more than the burst plus the refill, and waiting for the returned delay suffices.
func TestRateIsBounded(t *testing.T) {
	const size, every = 3, 10 * time.Second
	property.Check(t, func(t *rapid.T) {
		now := time.Unix(0, 0)
		limiter := New[string](size, every, func() time.Time { return now })
		var taken []time.Time
		for range rapid.IntRange(1, 60).Draw(t, "attempts") {
			now = now.Add(time.Duration(rapid.IntRange(0, 12).Draw(t, "pause")) * time.Second)
			delay := limiter.Delay("ann")
			wait := limiter.Take("ann")
			if delay != wait {
				t.Fatalf("Delay = %s, but Take = %s", delay, wait)
			}
			if wait > 0 {
				if now = now.Add(wait); limiter.Take("ann") > 0 {
					t.Fatal("still limited after the returned delay")
				}
			}
			if rapid.IntRange(0, 4).Draw(t, "return") == 0 {
				limiter.Refund("ann")
				continue
			}
			taken = append(taken, now)
			for i := range taken {
				n, window := len(taken)-i, now.Sub(taken[i])
				if n > size+int(window/every) {
					t.Fatalf("%d in %s", n, window)
				}
			}
		}
	})
}

func TestKeysAreIndependent(t *testing.T) {
	limiter := New[string](1, time.Minute, time.Now)
	limiter.Take("a")
	if limiter.Take("a") == 0 || limiter.Take("b") > 0 {
		t.Error("want a limited and b allowed")
	}
	if limiter.Reset("a"); limiter.Take("a") > 0 {
		t.Error("a is limited after Reset")
	}
}

func TestClientPrefix(t *testing.T) {
	for addr, want := range map[string]string{
		"192.0.2.7": "192.0.2.7/32", "::ffff:192.0.2.7": "192.0.2.7/32",
		"2001:db8:1:2:3:4:5:6": "2001:db8:1:2::/64", "fe80::1%eth0": "fe80::/64",
	} {
		if got := ClientPrefix(netip.MustParseAddr(addr)); got.String() != want {
			t.Errorf("ClientPrefix(%s) = %s, want %s", addr, got, want)
		}
	}
	if ClientPrefix(netip.Addr{}).IsValid() {
		t.Error("the zero address has a valid prefix")
	}
}

func TestRefundedKeysDoNotEvictOthers(t *testing.T) {
	now := time.Now()
	limiter := New[int](1, time.Minute, func() time.Time { return now })
	limiter.Take(-1)
	for key := range 20_000 {
		limiter.Take(key)
		limiter.Refund(key)
	}
	if limiter.Take(-1) == 0 {
		t.Error("the exhausted bucket was evicted")
	}
}
