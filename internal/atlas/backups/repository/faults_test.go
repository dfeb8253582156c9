package repository

import (
	"encoding/json"
	"errors"
	"maps"
	"slices"
	"sync/atomic"
	"testing"
)

func TestStoreFailsAtEveryStep(t *testing.T) {
	t.Parallel()
	start := withHistory(t)
	for _, lasting := range []bool{false, true} { // a lasting failure has the effect of a killed process
		for n := int64(1); ; n++ {
			w := start.clone()
			r := w.process()
			var steps atomic.Int64
			w.hook = func() error {
				step := steps.Add(1)
				if step == n || (lasting && step > n) {
					return errOutage
				}
				return nil
			}
			survivor := "old"
			err := w.write(r, "new", "old", true)
			if err == nil {
				survivor = "new"
				err = errors.Join(w.prune(r, "old"), r.NewVerifier().Verify(t.Context(), ID{series, "new"}, nil))
			}
			w.hook = noHook
			if errors.Is(err, ErrDamaged) || errors.Is(err, ErrNotFound) || errors.Is(err, ErrBadParent) {
				t.Fatalf("step %d: an outage was reported as %v", n, err)
			}
			w.check()
			if !slices.Contains(w.list(), survivor) {
				t.Fatalf("step %d: %s is gone", n, survivor)
			}
			if steps.Load() < n {
				expectError(t, err, nil)
				break
			}
		}
	}
}

// The first operation of each pair is paused at every step, like a deposed replica, while the second runs.
func TestOperationsOverlapAtEveryStep(t *testing.T) {
	t.Parallel()
	operations := map[string]func(*world, *Repository) error{
		"write":   func(w *world, r *Repository) error { return w.write(r, "new", "old", true) },
		"collect": func(_ *world, r *Repository) error { return r.collect(t.Context(), series, anyObject) },
		"prune":   func(w *world, r *Repository) error { return w.prune(r, "old") },
		"restore": func(w *world, _ *Repository) error { return w.restore("old") },
		"rotate": func(w *world, r *Repository) error {
			return errors.Join(w.write(r, "new", "old", true), w.prune(r, "old"))
		},
	}
	for _, c := range []struct {
		paused, other string
		sameProcess   bool
	}{
		{"write", "collect", true}, {"write", "prune", true},
		{"write", "collect", false}, {"write", "prune", false}, {"write", "rotate", false},
		{"collect", "rotate", false}, {"prune", "write", false}, {"restore", "prune", false},
	} {
		start := withHistory(t)
		for n, more := 1, true; more; n++ {
			w := start.clone()
			first, second := w.process(), w.process()
			if c.sameProcess {
				second = first
			}
			var err, otherErr error
			more = w.during(n, func() error {
				otherErr = operations[c.other](w, second)
				return nil
			}, func() { err = operations[c.paused](w, first) })
			if errors.Is(errors.Join(err, otherErr), ErrDamaged) || (c.sameProcess && err != nil) {
				t.Fatalf("%v, step %d: %v; %v", c, n, err, otherErr)
			}
			w.check()
			if c.paused == "write" && err == nil && !slices.Contains(w.list(), "new") {
				t.Fatalf("%v, step %d: the backup is gone", c, n)
			}
		}
	}
}

func TestDamageToAnyObjectIsReported(t *testing.T) {
	t.Parallel()
	start := withHistory(t)
	start.check()
	id := ID{series, "old"}
	for key, data := range start.blobs {
		flipped := slices.Clone(data)
		flipped[len(data)-1] ^= 1
		variants := [][]byte{{}, flipped, data[:len(data)-1], append(slices.Clone(data), 0)}
		for otherKey, other := range start.blobs {
			if otherKey != key {
				variants = append(variants, other)
			}
		}
		if key != template.Location(id) {
			encryptedAgain := must(template.encode(must(template.decode(key, slices.Clone(data)))))
			variants = append(variants, nil, encryptedAgain)
		}
		for _, variant := range variants {
			w := start.clone()
			r := w.process()
			w.blobs[key] = variant
			expectError(t, w.restore("old"), ErrDamaged)
			expectError(t, r.NewVerifier().Verify(t.Context(), id, nil), ErrDamaged)
			_ = r.collect(t.Context(), series, anyObject)
			if len(w.blobs) != len(start.blobs) {
				t.Fatalf("data was collected after damage to %s", key)
			}
			expectError(t, w.prune(r, "old"), nil)
			w.check()
		}
	}
}

func TestMissingDataIsNotInherited(t *testing.T) {
	t.Parallel()
	start := withHistory(t)
	start.images["new"] = start.images["old"]
	for key := range start.blobs {
		w := start.clone()
		delete(w.blobs, key)
		err := w.write(w.process(), "new", "old", true)
		if errors.Is(err, ErrBadParent) {
			err = w.write(w.process(), "new", "", false)
		}
		expectError(t, errors.Join(err, w.restore("new")), nil)
	}
}

func TestUnreadableManifestStopsCollection(t *testing.T) {
	t.Parallel()
	w := withHistory(t)
	r := w.process()
	id := ID{series, "other"}
	unsigned := signedManifest{Backup: must(json.Marshal(Manifest{Format: formatVersion, ID: id}))}
	for name, data := range map[string][]byte{
		"forged": must(r.encode(must(json.Marshal(unsigned)))),
		"copied": w.blobs[r.Location(ID{series, "old"})],
		"newer":  must(r.encodeManifest(&Manifest{Format: formatVersion + 1, ID: id})),
	} {
		w.blobs[r.Location(id)] = data
		before := maps.Clone(w.blobs)
		err := r.collect(t.Context(), series, anyObject)
		if err == nil || errors.Is(err, ErrDamaged) == (name == "newer") || len(w.blobs) != len(before) {
			t.Errorf("with a %s manifest, Collect left %d of %d blobs: %v", name, len(w.blobs), len(before), err)
		}
	}
}
