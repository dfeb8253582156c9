package atlas_test

import (
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/pools"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/testkit/wait"
)

func isVolumeRequest(r *http.Request) bool { return strings.HasPrefix(r.URL.Path, "/v1/volumes/") }

func TestVolumeArrivesBeforeTheGuestBoots(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.addVolume()
		h.create("db")
		h.loseRequests(isVolumeRequest)
		h.edit("db", func(vm *atlas.VM) {
			attachData(vm)
			vm.Spec.Restarts++
		})
		h.says("db", "boots once")
		h.edit("db", func(vm *atlas.VM) { vm.Spec.Power = atlasv1.PowerStopped })
		h.until("db", "stops", func(vm *atlas.VM) bool { return vm.Status.State == atlasv1.StateStopped })
		h.edit("db", func(vm *atlas.VM) { vm.Spec.Power = atlasv1.PowerRunning })
		d := h.onHost(h.says("db", "boots once")).Desired
		if d.Power != metalv1.PowerStopped || d.RestartGeneration != 0 {
			t.Errorf("the guest has booted: %+v", d)
		}
		h.deliverRequests()
		if h.ready("db").Status.State != atlasv1.StateRunning {
			t.Error("the guest has not started")
		}

		h.loseRequests(isVolumeRequest)
		h.volumeIs("False host h1 does not respond")
		h.deliverRequests()
		h.volumeIs("Attached h1 True")
	})
}

func TestVolumeThatCannotArriveRelocatesANewVM(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		pool := &atlasv1.StoragePool{}
		pool.Metadata.Name = "fast"
		_, err := pools.Definition(nil).Create(t.Context(), h.Store, resource.Request{}, pool)
		h.must(err)
		h.must(h.tryAddVolume("data", atlasv1.VolumeSpec{SizeMiB: 1024, StoragePool: "fast"}))
		h.loseRequests(func(r *http.Request) bool { return isVolumeRequest(r) && r.Method == http.MethodPut })
		h.must(h.tryCreate("db", withData))
		h.volumeIs("creating the volume on host h1")
		atlastest.Edit(h.Region, atlas.StoragePools, "fast", func(p *atlas.StoragePool) { p.Spec.HostSelector = atlasv1.LabelHost + "=h3" })
		h.says("db", "not in storage pool")
		h.deliverRequests()
		h.ready("db")
		h.volumeIs("Attached h3")
	})
}

func TestVolumeWaitsForADeadHostThatMayHaveIt(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.addVolume()
		h.Host("h3").SetDown(true)
		wait.Within(t, 2*time.Minute, "h3 is down", func() (*atlas.Host, bool) {
			host := atlastest.Get(h.Region, atlas.Hosts, "h3")
			return host, !atlas.HostResponds(host)
		})
		h.restore(h.backUp())
		h.must(h.tryCreate("db", withData))
		h.says("db", "may already have data")
		h.loseHost("h3")
		h.ready("db")
	})
}

func TestVolumesMoveColdOnlyOnRequest(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.addVolume()
		id := h.fillVolume()
		migrate := func(mode string) {
			m := &atlasv1.Migration{Spec: atlasv1.MigrationSpec{VirtualMachine: "db", Host: "h2", Mode: mode}}
			_, err := migrationKind.Create(t.Context(), h.Store, resource.Request{}, m)
			h.must(err)
		}
		refusedIn := func(phase atlasv1.MigrationPhase) {
			wait.Until(t, "a migration is refused", func() ([]*atlas.Migration, bool) {
				all := atlastest.List(h.Region, atlas.Migrations)
				return all, slices.ContainsFunc(all, func(m *atlas.Migration) bool {
					return m.Status.Phase == phase && strings.Contains(atlas.ReadyCondition(m.Status.Readiness).Message, "while its volumes are copied")
				})
			})
		}
		for _, host := range h.Hosts() {
			host.FailMigrations(&metalv1.Fault{Reason: metalv1.ReasonLiveTimeout})
		}
		migrate(atlasv1.MigrationAuto)
		refusedIn(atlasv1.MigrationFailed)
		atlastest.Edit(h.Region, atlas.Hosts, "h1", func(host *atlas.Host) { host.Spec.AllowReboot = true })
		h.drain("h1")
		refusedIn(atlasv1.MigrationPending)

		h.Host("h2").FailMigrations(nil)
		h.Host("h1").WriteVolume(id, "earlier records")
		migrate(atlasv1.MigrationCold)
		h.until("db", "is being copied", func(*atlas.VM) bool { return len(h.Host("h2").Volumes()) > 0 })
		h.Host("h1").WriteVolume(id, "records")
		h.onlyOn("h2")
	})
}
