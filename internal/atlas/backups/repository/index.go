package repository

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"

	"golang.org/x/crypto/blake2b"
)

// stale replaces the number of a block that has since been overwritten or moved.
const stale = -1

const hashSize = blake2b.Size256

type hash = [hashSize]byte

func hashOf(data []byte) hash { return blake2b.Sum256(data) }

// index says where the blocks of a segment are. Each block that is not zero appears exactly once.
type index struct {
	// Layers has the oldest first.
	Layers []layer `json:"layers"`
}

// layer holds the packs that one backup wrote. Their blocks ascend, so a sequential reader needs only one
// pack of each layer at a time.
type layer []*pack

// pack is an object that consists of blocks.
type pack struct {
	Object
	// Blocks has the number on the disk of each block, or stale.
	Blocks []int64 `json:"blocks"`
	// Hashes has the hash of each block.
	Hashes []byte `json:"hashes"`
}

func (p *pack) hash(slot int) hash { return hash(p.Hashes[slot*hashSize:]) }

func countLive(packs ...*pack) (n int) {
	for _, p := range packs {
		for _, number := range p.Blocks {
			if number != stale {
				n++
			}
		}
	}
	return n
}

// block is the place of a live block.
type block struct {
	number int64
	pack   *pack
	slot   int
}

func (x index) packs() []*pack { return slices.Concat(x.Layers...) }

// liveBlocks returns the blocks of packs in ascending order.
func liveBlocks(packs []*pack) []block {
	blocks := make([]block, 0, countLive(packs...))
	for _, p := range packs {
		for slot, number := range p.Blocks {
			if number != stale {
				blocks = append(blocks, block{number, p, slot})
			}
		}
	}
	slices.SortFunc(blocks, func(a, b block) int { return cmp.Compare(a.number, b.number) })
	return blocks
}

// prune removes the packs and layers that have no live block.
func (x *index) prune() {
	for i, l := range x.Layers {
		x.Layers[i] = slices.DeleteFunc(l, func(p *pack) bool { return countLive(p) == 0 })
	}
	x.Layers = slices.DeleteFunc(x.Layers, func(l layer) bool { return len(l) == 0 })
}

// toRetire returns the packs whose live blocks the next backup must move to its own layer: those that are
// mostly stale, and the smallest layers if there is no room for another.
func (x index) toRetire(maxLayers int) map[*pack]bool {
	retired := map[*pack]bool{}
	for _, p := range x.packs() {
		if 2*countLive(p) < len(p.Blocks) {
			retired[p] = true
		}
	}
	if len(x.Layers) < maxLayers {
		return retired
	}
	bySize := slices.SortedFunc(slices.Values(x.Layers), func(a, b layer) int { return countLive(a...) - countLive(b...) })
	merged := 0
	for i, l := range bySize {
		// Merge only layers of up to twice the average size so far, so that large ones are rarely copied.
		size := countLive(l...)
		if i >= 2 && size > 2*merged/i {
			break
		}
		merged += size
		for _, p := range l {
			retired[p] = true
		}
	}
	return retired
}

// layerLimit varies, so that the segments of a disk are not all merged by the same backup.
func (g geometry) layerLimit(segment int64) int { return g.maxLayers - int(segment)%(g.maxLayers/4) }

func (r *Repository) readIndex(ctx context.Context, owner ID, s Segment) (index, error) {
	data, err := r.readObject(ctx, owner, s.Object)
	if err != nil {
		return index{}, err
	}
	defer r.release(data)
	var x index
	if err := json.Unmarshal(data, &x); err != nil {
		return index{}, fmt.Errorf("%w: parse index %s: %w", ErrDamaged, s.Name, err)
	}
	return x, nil
}

func (r *Repository) readPack(ctx context.Context, owner ID, p *pack) ([]byte, error) {
	data, err := r.readObject(ctx, owner, p.Object)
	if err == nil && int64(len(data)) != int64(len(p.Blocks))*r.blockSize {
		return nil, fmt.Errorf("%w: pack %s does not have %d blocks", ErrDamaged, p.Name, len(p.Blocks))
	}
	return data, err
}

// slots returns count blocks of data.
func (g geometry) slots(data []byte, first, count int) []byte {
	return data[first*int(g.blockSize) : (first+count)*int(g.blockSize)]
}
