package linux

import (
	"slices"
	"testing"
)

func TestFairShare(t *testing.T) {
	for name, c := range map[string]struct {
		held          map[int]int
		before, after []int
		share         int
	}{
		"empty":                {share: 1200},
		"below half":           {held: map[int]int{1: 599}, share: 601},
		"one busy VM":          {held: map[int]int{1: 1000, 2: 100}, share: 550, after: []int{1}},
		"two busy VMs":         {held: map[int]int{1: 600, 2: 400}, share: 400, after: []int{1, 2}},
		"busy host":            {held: map[int]int{hostSlot: 840, 1: 100}, share: 260},
		"busy host and VM":     {held: map[int]int{hostSlot: 840, 1: 300}, share: 180, after: []int{1}},
		"host fills the table": {held: map[int]int{hostSlot: 1140, 1: 59, 2: 1}, share: 72},
		"just below its share": {held: map[int]int{1: 590}, before: []int{1}, share: 610, after: []int{1}},
		"well below its share": {held: map[int]int{1: 500}, before: []int{1}, share: 700},
		"limited VM that left": {before: []int{1}, share: 1200},
	} {
		share := fairShare(1200, c.held)
		after := slotsToLimit(c.held, share, c.before)
		if share != c.share || !slices.Equal(after, c.after) {
			t.Errorf("%s: share %d limits %v, want %d and %v", name, share, after, c.share, c.after)
		}
	}
}

func TestShareFloorDoesNotLetManyVMsFillTable(t *testing.T) {
	held := map[int]int{}
	for slot := 1; slot <= 23; slot++ {
		held[slot] = 52
	}
	if share := fairShare(1200, held); share != 50 {
		t.Errorf("share = %d, want 50", share)
	}
}
