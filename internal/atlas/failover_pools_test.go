package atlas_test

import (
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/failover"
	"freehold.dev/freehold/internal/kernel/store"
)

func inOtherPool(vm *atlasv1.VirtualMachine) { vm.Spec.StoragePool = "other" }

func (o *outage) fill(pool string) {
	o.SetCephFaults(atlastest.CephFaults{FullPool: pool})
	o.poolIs(pool, "is full")
}

func (o *outage) breakKey(pool string) {
	o.must(atlastest.TryUpdate(o.Region, poolKind, named(pool), func(p *atlasv1.StoragePool) { p.Spec.Ceph.Key = strings.Repeat("B", 38) + "==" }))
	o.poolIs(pool, "AccessDenied")
}

func (o *outage) tryDeletePool(name string) error {
	_, err := poolKind.Delete(o.t.Context(), o.Store, named(name))
	return err
}

func TestBrokenPoolDoesNotAffectFailoverInAnother(t *testing.T) {
	for name, fault := range map[string]func(*outage, string){"full": (*outage).fill, "wrong key": (*outage).breakKey} {
		t.Run(name, func(t *testing.T) {
			withFailover(t, func(_ *testing.T, o *outage) {
				o.addCeph("other")
				o.createOn("h1", "scratch", inOtherPool)
				o.createOn("h1", "web", failsOver, inOtherPool)
				fault(o, "other")

				o.Host("h1").SetDown(true)
				o.stays("db", "h1", "has heard from the host")
				o.kill("h1")
				o.failedOver("db", "h1")
				o.stays("web", "h1", "storage pool other is not ready")
			})
		})
	}
}

func TestBrokenPoolCausesNoFailover(t *testing.T) {
	withFailover(t, func(_ *testing.T, o *outage) {
		o.addCeph("other")
		o.createOn("h1", "web", inOtherPool)
		o.must(o.tryUpdate("db", func(vm *atlas.VM) { vm.Spec.Power = atlasv1.PowerStopped }))
		o.until("db", "is stopped", func(vm *atlas.VM) bool { return vm.Status.State == atlasv1.StateStopped })
		o.breakKey("other")

		// Only the broken pool could show that the host is alive.
		o.Host("h1").SetDown(true)
		o.must(o.tryUpdate("db", func(vm *atlas.VM) { vm.Spec.Power = atlasv1.PowerRunning }))
		o.stays("db", "h1", "cannot find out whether the host is alive: storage pool other")
	})
}

func TestFullPoolDelaysFailover(t *testing.T) {
	withFailover(t, func(t *testing.T, o *outage) {
		o.fill("ceph")
		o.must(o.Store.View(t.Context(), func(r store.Reader) error {
			outcomes, err := failover.Plan(r, "h1")
			if len(outcomes) != 1 || !strings.Contains(outcomes[0].Obstacle, "is full") {
				t.Errorf("the plan is %+v, want the full pool as the obstacle", outcomes)
			}
			return err
		}))
		o.kill("h1")
		o.stays("db", "h1", "is full")
		o.SetCephFaults(atlastest.CephFaults{})
		o.failedOver("db", "h1")
		o.recovers()
	})
}

// fenceInEmptyPool has h1 fenced in the pool other, and then leaves that pool without disks.
func (o *outage) fenceInEmptyPool() {
	o.addCeph("other")
	o.createOn("h1", "web", failsOver, inOtherPool)
	o.kill("h1")
	o.failedOver("web", "h1")
	o.delete("web")
	o.gone("web")
}

func TestFenceOutlivesItsPool(t *testing.T) {
	for name, removed := range map[string]bool{"the host returns": false, "the host joins again": true} {
		t.Run(name, func(t *testing.T) {
			withLockedDisks(t, func(_ *testing.T, o *outage) {
				o.addCeph("broken")
				o.breakKey("broken")
				o.fenceInEmptyPool()
				if removed {
					o.removeHost("h1")
				}
				o.must(o.tryDeletePool("other"))
				o.repair("h1")
				if removed {
					o.Rejoin("h1")
				}
				o.eventually("the fence is lifted", o.fencesLeft)
				o.ready("db")
			})
		})
	}
}

func TestLastPoolOfAClusterStaysWhileAHostIsFenced(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		o := newOutage(h)
		o.must(o.tryDeletePool("ceph"))
		o.fenceInEmptyPool()
		if err := o.tryDeletePool("other"); err == nil || !strings.Contains(err.Error(), "host h1 is fenced") {
			t.Fatalf("deleting the pool: %v", err)
		}
		o.removeHost("h1")
		o.must(o.tryDeletePool("other"))
		o.repair("h1")
		o.Rejoin("h1")
		o.createOn("h1", "local")
	})
}
