package client

import (
	"maps"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/testkit/property"
)

// Objects are created and deleted between pages. All others must be listed once, in order.
func TestListUnderConcurrentChanges(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		const limit = 5
		present, stayed := map[int]bool{}, map[int]bool{}
		for _, n := range rapid.SliceOfN(rapid.IntRange(0, 99), 0, 40).Draw(t, "objects") {
			present[n], stayed[n] = true, true
		}
		pages := 0
		list, err := collect(func(offset int) (*meta.List[int], error) {
			if pages++; pages > 200 {
				t.Fatal("collect does not terminate")
			}
			if pages > 1 && pages < 40 {
				for _, n := range rapid.SliceOfN(rapid.IntRange(0, 99), 0, 12).Draw(t, "changes") {
					if present[n] {
						delete(present, n)
						delete(stayed, n)
					} else {
						present[n] = true
					}
				}
			}
			all := slices.Sorted(maps.Keys(present))
			return &meta.List[int]{Items: all[min(offset, len(all)):min(offset+limit, len(all))], Total: len(all)}, nil
		}, func(n int) string { return string(rune('0'+n/10)) + string(rune('0'+n%10)) })
		if err != nil {
			t.Fatal(err)
		}
		if !slices.IsSorted(list.Items) || len(slices.Compact(slices.Clone(list.Items))) != len(list.Items) || list.Total != len(list.Items) {
			t.Fatalf("list is unordered or has duplicates: %v", list.Items)
		}
		for n := range stayed {
			if !slices.Contains(list.Items, n) {
				t.Fatalf("missed %d, of %v, in %d pages", n, list.Items, pages)
			}
		}
	})
}
