package ratelimit

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"testing"
)

func TestQuotaEvictsOldestClaimOfLargestAddress(t *testing.T) {
	q := NewQuota(10, 20)
	var evicted []string
	claim := func(name, address string, size int64) *Claim {
		return q.Claim("", netip.MustParseAddr(address), size, func() { evicted = append(evicted, name) })
	}
	expect := func(want ...string) {
		t.Helper()
		if !slices.Equal(evicted, want) {
			t.Fatalf("evicted %v, want %v", evicted, want)
		}
		evicted = nil
	}

	bystander := claim("bystander", "192.0.2.1", 2)
	user := claim("user", "2001:db8::1", 2)
	user.Move("ada", netip.MustParseAddr("2001:db8::1"))
	first, second, third := claim("first", "2001:db8::2", 3), claim("second", "2001:db8::3", 3), claim("third", "2001:db8::4", 2)
	expect()
	third.Grow(1)
	expect("first")
	first.Grow(100)
	first.Release()
	expect()

	second.Move("", netip.MustParseAddr("2001:db8::3"))
	huge := claim("huge", "2001:db8::5", 1000)
	expect("third")

	for _, c := range []*Claim{bystander, user, second, huge} {
		c.Release()
	}
	if len(q.accounts) != 0 {
		t.Errorf("%d accounts remain", len(q.accounts))
	}
}

func TestSemaphoreSeparatesKeys(t *testing.T) {
	s := NewSemaphore[string](2)
	releaseA, err := s.Acquire(t.Context(), "a", 100)
	if err != nil {
		t.Fatal(err)
	}
	releaseB, err := s.Acquire(t.Context(), "b", 2)
	if err != nil {
		t.Fatal(err)
	}
	if s.keys["a"].TryAcquire(1) {
		t.Error("a full key admitted another holder")
	}
	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := s.Acquire(canceled, "a", 1); !errors.Is(err, context.Canceled) {
		t.Errorf("Acquire with a canceled context returned %v", err)
	}
	releaseA()
	releaseA()
	releaseB()
	if len(s.keys) != 0 {
		t.Errorf("%d keys remain", len(s.keys))
	}
}
