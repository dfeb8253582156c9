package storage

import (
	"fmt"
	"slices"

	"freehold.dev/freehold/internal/metal/fsutil"
)

// tree holds the chains of one disk that must be kept. The first is the one that the guest sees.
type tree []chain

// users returns the number of chains that have layer n.
func (t tree) users(n int) (count int) {
	for _, c := range t {
		if c.has(n) {
			count++
		}
	}
	return count
}

// unused returns the layers that no chain has.
func (t tree) unused() []int {
	return slices.DeleteFunc(slices.Clone(t[0].all), func(n int) bool { return t.users(n) > 0 })
}

// prune deletes the unused layers, after syncing the others, which may just have taken over their data.
func (t tree) prune(pool *Pool) error {
	d := t[0]
	unused := t.unused()
	if len(unused) == 0 {
		return nil
	}
	defer d.account(pool)
	for _, path := range d.paths() {
		if err := fsutil.Sync(path); err != nil {
			return fmt.Errorf("sync disk layer: %w", err)
		}
	}
	for _, n := range unused {
		if err := fsutil.Remove(d.path(n)); err != nil {
			return fmt.Errorf("remove unused disk layer %d: %w", n, err)
		}
	}
	return fsutil.Sync(d.dir)
}

// merge is a sequence of layers of which only the top is visible to the guest or in a restore point. Its top
// can take over the data of the others. That never changes what any layer reads as, so it is safe to interrupt.
type merge struct {
	chain
	// present is set if the layers are in the guest's chain.
	present bool
	// active is set if the guest writes to the top.
	active bool
}

// merges returns the possible merges. One that several chains share is repeated.
func (t tree) merges() (merges []merge) {
	for _, c := range t {
		for rest := c.layers; len(rest) > 0; {
			top := rest[0]
			length := 1
			for length < len(rest) && t.users(rest[length].number) == t.users(top.number) {
				length++
			}
			if length > 1 && !top.linked {
				merges = append(merges, merge{
					disk: c.disk, layers: rest[:length],
					present: t[0].has(top.number),
					active:  t[0].top().number == top.number,
				})
			}
			rest = rest[length:]
		}
	}
	return merges
}

// mergeMargin is the free space that a large merge leaves to guests.
const mergeMargin = 1 << 30

// neededBytes estimates the free space that the rest of the merge needs.
func (m merge) neededBytes() int64 {
	below := m.bytesBelow()
	return max(min(below, m.bytes())-m.top().allocated, min(below, mergeMargin))
}

// unreservedBytes returns how far the merge can grow its top beyond that layer's reservation.
func (m merge) unreservedBytes() int64 {
	if m.active {
		return 0 // it has the disk's full size
	}
	return max(min(m.bytesBelow(), m.bytes()-m.top().allocated), 0)
}

func (m merge) bytesBelow() (sum int64) {
	for _, l := range m.layers[1:] {
		sum += l.allocated
	}
	return sum
}

func (m merge) equal(other merge) bool {
	sameLayers := slices.EqualFunc(m.layers, other.layers, func(a, b layer) bool { return a.number == b.number })
	return sameLayers && m.disk == other.disk && m.active == other.active
}
