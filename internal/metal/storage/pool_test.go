package storage

import (
	"context"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
)

type hundredMiB struct{}

func (hundredMiB) Total(context.Context) (metalv1.Capacity, error) {
	return metalv1.Capacity{MemoryMiB: 7, StorageMiB: 100}, nil
}

// Disk reservations are not subtracted, because admission counts them from the VM specs.
func TestTotalExcludesImagesAndSnapshots(t *testing.T) {
	p := NewPool(hundredMiB{})
	p.Set(DiskKey("a"), 30<<20)
	p.Set("image/x", 20<<20+1)
	p.Set("snapshot/y", 10<<20)
	got, err := p.Total(t.Context())
	if want := (metalv1.Capacity{MemoryMiB: 7, StorageMiB: 69}); err != nil || got != want {
		t.Errorf("%+v, %v; want %+v", got, err, want)
	}
	p.Set("image/z", 1<<40)
	if got, err := p.Total(t.Context()); err != nil || got.StorageMiB != 0 {
		t.Errorf("%+v, %v; want nothing", got, err)
	}
}
