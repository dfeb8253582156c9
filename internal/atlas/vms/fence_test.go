package vms

import (
	"errors"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/images"
	"freehold.dev/freehold/internal/kernel/store"
)

func TestLateRestartIsRefused(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		h := f.Host("h1")
		f.create("web")
		id := f.ready("web").Status.ID
		deliver := h.Delay(http.MethodPost, "/restart")
		f.update("web", func(s *spec) { s.Restarts++ })
		f.ready("web")
		equal(t, "status", deliver(), http.StatusConflict)
		equal(t, "restarts", h.VM(id).Desired.RestartGeneration, 1)
	})
}

func TestLateCreateIsRefused(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		deliver := f.Host("h1").Delay(http.MethodPut, "")
		f.create("web")
		f.ready("web")
		f.delete("web")
		f.gone("web")
		equal(t, "status", deliver(), http.StatusConflict)
		f.consistent()
	})
}

func TestStaleFenceIsOnlyRetried(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		h := f.Host("h1")
		f.create("web")
		before := f.ready("web").Status
		<-time.After(time.Minute)
		var replaced atomic.Bool
		h.Intercept(func(req *http.Request) atlastest.Fault {
			if req.Method == http.MethodPut && !replaced.Swap(true) {
				h.Client().WithFence("late").GetVM(req.Context(), before.ID)
			}
			return atlastest.NoFault
		})
		atlastest.Edit(f.Region, atlas.VMs, "web", func(vm *atlas.VM) { vm.Labels = map[string]string{"tier": "web"} })
		<-time.After(time.Minute)

		after := f.vm("web").Status
		equal(t, "the fence was replaced", replaced.Load(), true)
		equal(t, "manifest", h.VM(before.ID).ManifestSequence, after.Manifest.Sequence)
		equal(t, "Ready", atlas.ReadyCondition(after.Readiness), atlas.ReadyCondition(before.Readiness))
	})
}

func TestFormerLeaderDoesNotRecreateAVM(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.create("web")
		// The former leader has read the VM just after its placement, and has been stalled since.
		placed := f.ready("web")
		placed.Status.ID = ""
		former := New(Config{Store: f.Store, Connect: f.Connect, Mesh: addresses.DefaultMesh, ImageSpec: new(images.Service).ImageSpec})
		former.Observe("h1", nil)
		host, err := atlas.Load(t.Context(), f.Store, atlas.Hosts, "h1")
		f.must(err)
		f.delete("web")
		f.gone("web")

		if _, err := (&run{Controller: former, vm: placed, host: host}).reconcile(t.Context()); !errors.Is(err, store.ErrConflict) {
			t.Errorf("got %v, want a conflict", err)
		}
		f.consistent()
	})
}
