package repository

import (
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"

	"pgregory.net/rapid"

	"freehold.dev/freehold/internal/testkit/property"
)

func TestModel(t *testing.T) {
	t.Parallel()
	property.Check(t, func(t *rapid.T) {
		w := newWorld(t)
		r := w.process()
		steps := 25
		if testing.Short() {
			steps = 5
		}
		for step := range steps {
			name := strconv.Itoa(100 + step)
			existing := w.list()
			slices.Reverse(existing)
			parent := rapid.SampledFrom(append(existing, "")).Draw(t, "parent")
			w.images[name] = mutate(t, w.images[parent])
			canExtend := parent != "" && len(w.images[name]) >= len(w.images[parent])
			incremental := canExtend && rapid.Bool().Draw(t, "incremental")
			victim := rapid.SampledFrom(append([]string{"none"}, existing...)).Draw(t, "victim")
			var err error
			failed := w.during(500-rapid.IntRange(0, 499).Draw(t, "fault"), func() error { return errOutage }, func() {
				err = w.write(r, name, parent, incremental)
				if err == nil {
					existing = append(existing, name)
					err = w.prune(r, victim)
				}
			})
			if err != nil && !failed {
				t.Fatal(err)
			}
			for _, kept := range existing {
				if kept != victim && !slices.Contains(w.list(), kept) {
					t.Fatalf("%s is gone", kept)
				}
			}
		}
		w.check()
	})
}

// mutate resizes a disk, and writes and zeros some ranges.
func mutate(t *rapid.T, old image) image {
	size := len(old)
	if size == 0 || rapid.IntRange(0, 4).Draw(t, "resize") == 4 {
		size = 50 - rapid.IntRange(0, 49).Draw(t, "size")
	}
	m := make(image, size)
	copy(m, old)
	for range rapid.IntRange(0, 4).Draw(t, "writes") {
		start := rapid.IntRange(0, size-1).Draw(t, "start")
		end := rapid.IntRange(start+1, size).Draw(t, "end")
		value := rapid.ByteMax(4).Draw(t, "value")
		for i := start; i < end; i++ {
			m[i] = value * byte(i+1)
		}
	}
	return m
}

func TestCostsStayBoundedOverManyIncrements(t *testing.T) {
	t.Parallel()
	const blocks, changes = 1000, 10
	rounds := 500
	if testing.Short() {
		rounds = 80
	}
	w := newWorld(t)
	r := w.process()
	r.segmentBlocks, r.packBlocks, r.maxLayers = blocks, template.packBlocks, template.maxLayers
	random := rand.New(rand.NewPCG(1, 2))
	w.images["0"] = slices.Repeat(image{255}, blocks)
	expectError(t, w.write(r, "0", "", false), nil)
	written := 0
	for round := 1; round <= rounds; round++ {
		parent, id := strconv.Itoa(round-1), ID{series, strconv.Itoa(round)}
		w.images[id.Name] = slices.Clone(w.images[parent])
		for range changes {
			w.images[id.Name][random.IntN(blocks)] = byte(1 + round%254)
		}
		expectError(t, w.write(r, id.Name, parent, round%3 != 0), nil)
		expectError(t, r.Delete(t.Context(), ID{series, parent}), nil)
		x := must(r.readIndex(t.Context(), id, must(r.Manifest(t.Context(), id)).Disks[0].Segments[0]))
		written += countLive(x.Layers[len(x.Layers)-1]...)
		stored := 0
		for _, p := range x.packs() {
			stored += len(p.Blocks)
		}
		if len(x.Layers) > r.maxLayers || stored > 2*blocks+changes {
			t.Fatalf("backup %d has %d layers with %d blocks", round, len(x.Layers), stored)
		}
	}
	amplification := float64(written) / float64(changes*rounds)
	t.Logf("wrote %.2f blocks for each changed one", amplification)
	if amplification > 4 {
		t.Error("that is more than 4")
	}
	w.check()
}
