package linux

import (
	"net/netip"
	"testing"
)

func TestConflictFollowsReplies(t *testing.T) {
	a := netip.MustParseAddr("192.0.2.50")
	// Each character is a probe.
	for name, c := range map[string]struct{ replies, conflict, announced string }{
		"no rival":     {"......", "......", "......"},
		"brief rival":  {"xx......x", ".........", ".....xx.."},
		"lost replies": {"x.xx.x...x", "...xxxxxxx", ".........."},
		"rival leaves": {"xxx......", "..xxxxx..", "......xx."},
	} {
		cs := claims{}
		mark := map[bool]string{false: ".", true: "x"}
		var conflict, announced string
		for _, reply := range c.replies {
			rivals := map[netip.Addr]string{}
			if reply == 'x' {
				rivals[a] = "rival"
			}
			announced += mark[len(cs.endRound([]netip.Addr{a}, rivals)) > 0]
			conflict += mark[len(cs.conflicts()) > 0]
		}
		if conflict != c.conflict || announced != c.announced {
			t.Errorf("%s: conflict %s, announced %s; want %s, %s", name, conflict, announced, c.conflict, c.announced)
		}
	}
}

func TestProbesAreBoundedAndReachEveryAddress(t *testing.T) {
	held := map[netip.Addr]bool{}
	last := netip.MustParseAddr("10.0.0.0")
	for range 500 {
		last = last.Next()
		held[last] = true
	}
	cs := claims{}
	for range len(held)/probesPerRound + minSightings {
		due := cs.beginRound(held)
		if len(due) > probesPerRound {
			t.Fatalf("%d probes in one round", len(due))
		}
		rivals := map[netip.Addr]string{}
		for _, a := range due {
			if a == last {
				rivals[a] = "rival"
			}
		}
		cs.endRound(due, rivals)
	}
	if got := cs.conflicts(); len(got) != 1 || got[last] == "" {
		t.Errorf("conflicts = %v, want only %s", got, last)
	}
	delete(held, last)
	cs.beginRound(held)
	if got := cs.conflicts(); len(got) != 0 {
		t.Errorf("conflicts of a released address: %v", got)
	}
}
