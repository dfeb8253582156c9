package atlas_test

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/pools"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/testkit/wait"
)

// detachedVolume leaves a volume with data on h1, and returns its ID.
func (h *history) detachedVolume() string {
	h.t.Helper()
	h.addVolume()
	id := h.fillVolume()
	h.edit("db", detachData)
	h.volumeIs("Detached h1")
	return id
}

func TestVolumeMoveSurvivesACrashAtEachStep(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.detachedVolume()
		h.create("web", pinned("h2"))
		// Each request is lost once, and then its response is. The server restarts both times.
		var attempted sync.Map
		crashes := make(chan struct{}, 64)
		for _, host := range h.Hosts() {
			host.Intercept(func(req *http.Request) atlastest.Fault {
				if req.Method == http.MethodGet || !strings.Contains(req.URL.Path, "/volumes") {
					return atlastest.NoFault
				}
				for _, fault := range []atlastest.Fault{atlastest.LoseRequest, atlastest.LoseResponse} {
					if _, before := attempted.LoadOrStore(fmt.Sprint(req.Method, req.URL, fault), true); !before {
						crashes <- struct{}{}
						return fault
					}
				}
				return atlastest.NoFault
			})
		}
		h.edit("web", attachData)
		var backups []string
		for _, request := range []string{"export", "receive", "delete", "activate", "attach"} {
			for range 2 {
				select {
				case <-crashes:
				case <-time.After(time.Minute):
					t.Fatalf("no request to %s: %+v", request, h.volume().Status)
				}
				h.stop()
				all := slices.Concat(h.Host("h1").Volumes(), h.Host("h2").Volumes())
				if len(all) == 2 && (all[0].State != metalv1.VolumeExported && all[0].State != metalv1.VolumeDeleting) {
					t.Fatalf("the source is writable at the request to %s: %+v", request, all)
				}
				h.start()
			}
			backups = append(backups, h.backUp())
		}
		h.ready("web")
		h.onlyOn("h2")
		for _, backup := range backups {
			h.restore(backup)
			h.ready("web")
			h.onlyOn("h2")
		}
	})
}

func TestVolumeMoveIsCanceledAndCleanedUp(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.detachedVolume()
		h.Host("h2").FailMigrations(&metalv1.Fault{Message: "injected"})
		h.must(h.tryCreate("web", withData, pinned("h2")))
		h.says("web", "injected")
		h.Host("h2").SetDown(true)
		h.delete("web")
		h.volumeIs("Detached h1 True")
		h.Host("h2").SetDown(false)
		h.onlyOn("h1")
	})
}

func TestVolumeIsFollowedAfterARestore(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.addVolume()
		h.create("db")
		h.create("web", pinned("h2"))
		backup := h.backUp()
		h.change("db", attachData)
		h.Host("h1").WriteVolume(h.volume().Status.ID, "records")
		h.migrate("db", "h3")
		h.restore(backup, h.markRestored)
		h.finding(stored("db"), "spec.volumes", "these volumes are detached")
		h.undisturbed(1)
		h.resolve(stored("db"), meta.ResolutionAccept)
		h.ready("db")
		h.onlyOn("h3")
	})
}

func TestVolumeIsAdoptedByANewServer(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.addVolume()
		copyOnH1 := atlas.UnknownVolumeReference("h1", h.fillVolume())
		vm, uid := h.vm("db"), h.volume().UID
		h.replaceServer()
		h.addPool("lan")
		before := h.finding(copyOnH1, "adopt the volume as data")
		h.refused(h.tryAddVolume("data", atlasv1.VolumeSpec{SizeMiB: 1024}), "already has a volume")
		h.resolve(unknown(vm), meta.ResolutionAccept)
		h.says("db", "has no volume data")
		<-time.After(time.Minute)
		if after := h.finding(copyOnH1); !resource.EqualJSON(after, before) {
			t.Errorf("adopting the VM would discard a resolution, because it has changed the finding from %+v to %+v", before, after)
		}
		h.resolve(copyOnH1, meta.ResolutionAccept)
		h.sameVM(h.ready("db"), vm)
		h.onlyOn("h1")
		h.undisturbed(0)
		if h.volume().UID != uid {
			t.Error("the volume has a new UID")
		}
	})
}

func TestVolumeCopiesAndLossNeedTheOperator(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		id := h.detachedVolume()
		_, err := h.Host("h2").Client().CreateVolume(t.Context(), id, metalv1.VolumeSpec{SizeMiB: 1024})
		h.must(err)
		h.Host("h2").WriteVolume(id, "records")
		h.volumeIs("h2 has another copy")
		h.resolve(atlas.UnknownVolumeReference("h2", id), meta.ResolutionAccept)
		h.resolve(atlas.UnknownVolumeReference("h1", id), meta.ResolutionEnforce)
		h.onlyOn("h2")

		h.create("web", withData)
		h.Host("h2").FailVolume(id, &metalv1.Fault{Message: "the file is corrupt"})
		h.says("web", "corrupt")
		h.Host("h2").ForgetVolume(id)
		h.volumeIs("Lost")
		h.says("web", "no host has the volume")
		h.must(h.deleteVolume())
		h.volumeIs("gone")
		h.change("web", detachData)
		h.cleanUp()
	})
}

func TestVolumePoolConstrainsPlacement(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		spec := atlasv1.VolumeSpec{SizeMiB: 1 << 20, StoragePool: "fast"}
		h.refused(h.tryAddVolume("data", spec), "spec.storagePool")
		pool := &atlasv1.StoragePool{Metadata: meta.Metadata{Name: "fast"}, Spec: atlasv1.StoragePoolSpec{HostSelector: atlasv1.LabelHost + "=h3"}}
		_, err := pools.Definition(nil).Create(t.Context(), h.Store, resource.Request{}, pool)
		h.must(err)
		h.must(h.tryAddVolume("data", spec))
		_, err = pools.Definition(nil).Delete(t.Context(), h.Store, named("fast"))
		h.refused(err, "has the volumes data")
		h.must(h.tryCreate("db", withData))
		h.says("db", "h1, h2: not in storage pool fast; h3: insufficient disk space")
		h.must(h.resizeVolume(1024))
		h.ready("db")
		h.edit("db", detachData)
		h.drain("h3")
		h.volumeIs("no available host of storage pool fast")
	})
}

func TestVolumeKeepsItsMetadataAfterARollback(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.addVolume()
		h.fillVolume()
		backup := h.backUp()
		atlastest.Edit(h.Region, atlas.Volumes, "data", func(v *atlas.Volume) {
			v.Labels = map[string]string{"tier": "db"}
			v.Annotations = map[string]string{meta.AnnotationProtected: "true"}
		})
		<-time.After(time.Second)
		h.restore(backup)
		wait.Until(t, "the metadata is back", func() (*atlas.Volume, bool) {
			v := h.volume()
			return v, v.Labels["tier"] == "db" && meta.Protected(v.Annotations)
		})
	})
}

func TestVolumeKeepsAProtectionFromBeforeItsFirstUse(t *testing.T) {
	inHistory(t, func(_ *testing.T, h *history) {
		h.addVolume()
		backup := h.backUp()
		atlastest.Edit(h.Region, atlas.Volumes, "data", func(v *atlas.Volume) { v.Annotations = map[string]string{meta.AnnotationProtected: "true"} })
		h.fillVolume()
		h.edit("db", detachData)
		h.volumeIs("Detached h1")
		h.restore(backup, h.markRestored)
		h.volumeIs("Detached h1")
		<-time.After(time.Second)
		h.refused(h.deleteVolume(), "protected")
	})
}

func TestVolumeIsNotReadyRightAfterAChange(t *testing.T) {
	inHistory(t, func(_ *testing.T, h *history) {
		h.addVolume()
		h.stop()
		h.must(h.tryCreate("db", withData))
		h.volumeIs("False waiting for VM db")
		h.start()
		h.volumeIs("Attached h1 True")
		h.stop()
		h.must(h.resizeVolume(2048))
		if atlas.IsTrue(h.volume().Status.Readiness, meta.ConditionReady) {
			h.t.Error("the volume is ready before it has grown")
		}
		h.start()
		h.volumeIs("Attached h1 True")
	})
}
