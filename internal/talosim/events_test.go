package talosim

import (
	"context"
	"slices"
	"testing"
)

func TestRingFollow(t *testing.T) {
	r := &ring[int]{limit: 3}
	for i := range 5 {
		r.add(i)
	}
	var got []int
	err := r.follow(t.Context(), 0, func(i int) error {
		got = append(got, i)
		if i == 4 {
			// An entry added just before the ring closes must still be delivered.
			r.add(5)
			r.close()
		}
		return nil
	})
	if want := []int{2, 3, 4, 5}; err != nil || !slices.Equal(got, want) {
		t.Errorf("follow = %v, %v; want %v", got, err, want)
	}
}

func TestRingIsDrainedIfClosedBeforeCancellation(t *testing.T) {
	r := &ring[int]{limit: 3}
	r.add(0)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var got []int
	err := r.follow(ctx, 0, func(i int) error {
		got = append(got, i)
		if i == 0 {
			r.add(1)
			r.close()
			cancel()
		}
		return nil
	})
	if want := []int{0, 1}; err != nil || !slices.Equal(got, want) {
		t.Errorf("follow = %v, %v; want %v", got, err, want)
	}
}
