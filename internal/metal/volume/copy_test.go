package volume_test

import (
	"context"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/metal/vm"
)

// pools has the content of the volume "x" in each shared pool.
type pools struct {
	content map[string]string
	// afterRead runs once a copy has read everything.
	afterRead func()
}

func (p *pools) Create(_ context.Context, disk vm.SharedDisk) error {
	p.content[disk.Pool] = "data"
	return nil
}

func (p *pools) Check(_ context.Context, disks []vm.SharedDisk) error {
	if p.content[disks[0].Pool] == "" {
		return vm.ErrVolumeUnusable
	}
	return nil
}

func (p *pools) Release(context.Context, vm.SharedDisk) error { return nil }

func (p *pools) Extents(_ context.Context, disk vm.SharedDisk, _ int) extent.Seq {
	return func(yield func(extent.Extent, error) bool) {
		yield(extent.Extent{Data: []byte(p.content[disk.Pool])}, nil)
		p.afterRead()
	}
}

func (p *pools) Replace(_ context.Context, disk vm.SharedDisk, extents extent.Seq) error {
	for e, err := range extents {
		if err != nil {
			return err
		}
		p.content[disk.Pool] = string(e.Data)
	}
	return nil
}

// withSharedVolume returns a host with the volume "x" in the pool "old". The volume is larger than the host's disk.
func withSharedVolume(t *testing.T) (*host, *pools) {
	h, p := newHost(t), &pools{content: map[string]string{}, afterRead: func() {}}
	h.Shared = p
	h.want(nil)(h.Create(t.Context(), "x", metalv1.VolumeSpec{SizeMiB: 2000, StoragePool: "old"}))
	return h, p
}

func (h *host) copyTo(pool string) (*metalv1.Volume, error) {
	return h.Update(h.t.Context(), "x", metalv1.VolumeUpdate{StoragePool: &pool})
}

func (h *host) wantVolume(state metalv1.VolumeState, pool string) {
	h.t.Helper()
	v, err := h.Get(h.t.Context(), "x")
	if err != nil || v.State != state || v.StoragePool != pool || v.Error != nil {
		h.t.Fatalf("got %+v and %v, want the volume %s in %q", v, err, state, pool)
	}
}

func TestSharedVolumeTakesNoSpace(t *testing.T) {
	h, _ := withSharedVolume(t)
	h.want(nil)(h.Update(t.Context(), "x", metalv1.VolumeUpdate{SizeMiB: 3000}))
	h.want(vm.ErrInsufficientCapacity)(h.copyTo(""))
	h.start(h.Config)
	h.wantVolume(metalv1.VolumeReady, "old")
	if used := h.Files.Pool.Used(); used != 0 {
		t.Errorf("%d bytes are reserved", used)
	}
}

func TestCopyToAnotherPool(t *testing.T) {
	h, p := withSharedVolume(t)
	h.want(nil)(h.copyTo("new"))
	h.want(vm.ErrConflict)(h.copyTo("third"))
	h.want(vm.ErrConflict)(h.Activate(t.Context(), "x", ""))
	h.want(vm.ErrConflict)(h.Export(t.Context(), "x", export))
	h.start(h.Config)
	h.want(nil)(h.Reconcile(t.Context(), "x"))
	h.wantVolume(metalv1.VolumeReady, "new")
	if p.content["new"] != "data" {
		t.Errorf("the pools have %v", p.content)
	}
}

func TestCopyThatIsCanceledAtItsEndKeepsThePool(t *testing.T) {
	h, p := withSharedVolume(t)
	p.afterRead = func() { h.want(nil)(h.copyTo("old")) }
	h.want(nil)(h.copyTo("new"))
	h.want(nil)(h.Reconcile(t.Context(), "x"))
	h.wantVolume(metalv1.VolumeCopying, "old")
	h.want(nil)(h.Reconcile(t.Context(), "x"))
	h.wantVolume(metalv1.VolumeReady, "old")
}

func TestErasedSharedVolumeIsReported(t *testing.T) {
	h, p := withSharedVolume(t)
	clear(p.content)
	h.want(nil)(h.Reconcile(t.Context(), "x"))
	if v, err := h.Get(t.Context(), "x"); err != nil || v.Error == nil {
		t.Errorf("got %+v and %v, want a fault", v, err)
	}
}

func TestRecoveredVolumeIsNeverCreatedEmpty(t *testing.T) {
	h, p := withSharedVolume(t)
	spec := metalv1.VolumeSpec{SizeMiB: 100, StoragePool: "old", Existing: true}
	h.want(nil)(h.Create(t.Context(), "intact", spec))
	clear(p.content)
	h.want(vm.ErrVolumeUnusable)(h.Create(t.Context(), "erased", spec))
}
