package atlas_test

import (
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestVolumeIsRecoveredWithOnlyOneVM(t *testing.T) {
	withDetachedVolume(t, func(t *testing.T, o *outage) {
		o.createOn("h2", "web", failsOver, func(vm *atlasv1.VirtualMachine) { vm.Spec.MemoryMiB = 2048 }) // so that it moves first
		o.cordon(func(host string) bool { return host == "h3" })
		o.freeze("h1")
		o.must(o.tryUpdate("db", attachData))
		o.reach("recover", o.inject("/recover", atlastest.LoseRequest, "h2"))
		o.must(o.tryUpdate("db", detachData))
		o.must(o.tryUpdate("web", attachData))
		o.cordon(func(string) bool { return false })
		o.inject("/recover", atlastest.LoseRequest, "h3")
		o.freeze("h2")
		web := o.until("web", "has left h2", func(vm *atlas.VM) bool { return vm.Status.Host == "h3" })
		db := o.until("db", "has left h2", func(vm *atlas.VM) bool { return vm.Status.Host == "h3" })
		if len(db.Status.Failover.Volumes)+len(web.Status.Failover.Volumes) != 1 {
			t.Errorf("db is recovered with %v, and web with %v", db.Status.Failover.Volumes, web.Status.Failover.Volumes)
		}
		o.recovers()
		o.volumeSettles("ceph", "h2")
	})
}

func TestFailoverDoesNotAttachVolumeThatIsHeldBack(t *testing.T) {
	t.Run("for another pool", func(t *testing.T) {
		withDetachedVolume(t, func(_ *testing.T, o *outage) {
			o.addCeph("other")
			o.freeze("h1")
			o.must(o.tryChangePool("other"))
			o.must(o.tryUpdate("db", attachData))
			o.failedOver("db", "h1")
			o.volumeSettles("other", "h1")
			o.recovers()
		})
	})
	t.Run("by a stray copy", func(t *testing.T) {
		withDetachedVolume(t, func(t *testing.T, o *outage) {
			id := o.volume().Status.ID
			o.Host("h3").ForgeVolume(metalv1.Volume{ID: id, State: metalv1.VolumeReady, SizeMiB: 16})
			o.volumeIs("host h3 has another copy")
			o.must(o.tryUpdate("db", attachData))
			o.kill("h1")
			<-time.After(3 * time.Minute)
			o.volumeIs("Detached h2 False the volume is not attached or moved")
			o.resolve(atlas.UnknownVolumeReference("h3", id), meta.ResolutionEnforce)
			o.has("db", "old", "old")
			o.recovers()
		})
	})
}

// The volume is added after the fence has listed the stale ones, so the returning host keeps it.
func TestVMIsRecoveredOnHostThatHasItsVolume(t *testing.T) {
	withDetachedVolume(t, func(_ *testing.T, o *outage) {
		o.neverLosesVolumes()
		o.MigrationTime = time.Minute
		o.startMigration("db", "h2")
		o.lockedOn("h2")
		o.inject("/v1/migrations/", atlastest.LoseRequest, "h2")
		o.cordon(func(host string) bool { return host != "h1" })
		o.freeze("h1")
		<-time.After(time.Minute)
		o.fencedIs("h1", meta.ConditionTrue)
		o.must(o.tryUpdate("db", attachData))
		o.repair("h1")
		<-time.After(10 * time.Second)
		o.recovers()
		o.has("db", "old", "old")
	})
}

// The server cannot know whether the host has attached the volume to a VM that stays there.
func TestVolumeIsAttachedJustBeforeHostIsLost(t *testing.T) {
	for name, lose := range map[string]func(*outage){
		"detached at once": func(o *outage) { o.kill("h1") },
		"detached later": func(o *outage) {
			o.freeze("h1")
			o.volumeIs("Unknown")
		},
	} {
		t.Run(name, func(t *testing.T) {
			withDetachedVolume(t, func(_ *testing.T, o *outage) {
				o.neverLosesVolumes()
				id := o.createOn("h1", "web", inCeph).Status.ID
				var attached atomic.Bool
				o.Host("h1").Intercept(func(req *http.Request) atlastest.Fault {
					if attached.Load() {
						return atlastest.LoseRequest
					}
					if strings.HasSuffix(req.URL.Path, id+"/volumes") {
						attached.Store(true)
						return atlastest.LoseResponse
					}
					return atlastest.NoFault
				})
				o.must(o.tryUpdate("web", attachData))
				o.copyIsHeld("h1")
				lose(o)
				o.must(o.tryUpdate("web", detachData))
				o.failedOver("db", "h1")
				<-time.After(time.Minute)
				o.recovers()
				o.volumeSettles("ceph", "")
			})
		})
	}
}

func (o *outage) copyIsHeld(host string) {
	o.t.Helper()
	wait.Until(o.t, "a VM holds the copy on "+host, func() ([]metalv1.Volume, bool) {
		copies := o.Host(host).Volumes()
		return copies, len(copies) == 1 && copies[0].VirtualMachineID != ""
	})
}
