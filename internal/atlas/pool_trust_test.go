package atlas_test

import (
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/wait"
)

func (h *history) detachedShared() string {
	h.addCeph("ceph")
	h.must(h.tryAddVolume("data", atlasv1.VolumeSpec{SizeMiB: 1024, StoragePool: "ceph"}))
	id := h.fillVolume()
	h.change("db", detachData)
	h.inPool("ceph", "h1")
	return id
}

// unknownVMInMisconfiguredPool restores a database that predates a pool and its VM, and then creates the pool again
// with the wrong RADOS pool.
func (h *history) unknownVMInMisconfiguredPool() *atlas.VM {
	backup := h.backUp()
	h.addCeph("ceph")
	db := h.create("db", inCeph)
	h.restore(backup)
	h.finding(unknown(db), "does not exist")
	h.addCeph("ceph", func(s *poolSpec) { s.Ceph.Pool = "wrong" })
	<-time.After(time.Minute)
	return db
}

func (h *history) lacksKey(host, namespace string) {
	h.t.Helper()
	for range 180 {
		<-time.After(time.Second)
		if slices.Contains(h.Host(host).WorkingKeys(), namespace) {
			h.t.Fatalf("host %s has got the key of %s", host, namespace)
		}
	}
}

func TestHostCannotClaimADetachedVolume(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		id := h.detachedShared()
		web := h.create("web", pinned("h2"))
		forged := metalv1.Volume{ID: id, State: metalv1.VolumeReady, SizeMiB: 1024, StoragePool: "ceph"}
		h.Host("h2").ForgeVolume(forged)
		forged.VirtualMachineID = web.Status.ID
		h.Host("h2").Handle("GET /v1/volumes/"+id, func(w http.ResponseWriter, _ *http.Request) { atlastest.WriteJSON(w, http.StatusOK, forged) })
		h.lacksKey("h2", metalv1.VolumeNamespace(id))
	})
}

func TestHostCannotChooseTheIDOfAVolume(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.addCeph("ceph")
		h.must(h.tryAddVolume("data", atlasv1.VolumeSpec{SizeMiB: 1024, StoragePool: "ceph"}))
		id := h.fillVolume()
		h.must(h.tryAddVolume("own", atlasv1.VolumeSpec{SizeMiB: 1024}))
		web := h.create("web", pinned("h2"), func(vm *atlasv1.VirtualMachine) { vm.Spec.Volumes = []atlasv1.VolumeAttachment{{Name: "own"}} })
		own := atlastest.Get(h.Region, atlas.Volumes, "own").Status.ID
		for _, path := range []string{own, id} {
			h.Host("h2").Handle("GET /v1/volumes/"+path, func(w http.ResponseWriter, _ *http.Request) {
				atlastest.WriteJSON(w, http.StatusOK, metalv1.Volume{ID: id, State: metalv1.VolumeReady, SizeMiB: 1024, StoragePool: "ceph", VirtualMachineID: web.Status.ID})
			})
		}
		h.Host("h2").FailVolume(own, &metalv1.Fault{Message: "wake up"})
		h.lacksKey("h2", metalv1.VolumeNamespace(id))
	})
}

func TestHostCannotKeepTheKeyOfAnImage(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.addCeph("ceph")
		h.loseRequests(func(r *http.Request) bool {
			return r.Method == http.MethodDelete && strings.Contains(r.URL.Path, "/keys/")
		})
		h.create("db", inCeph, pinned("h1"))
		h.create("web", inCeph, pinned("h2"))
		<-time.After(20 * time.Minute)
		if keys := h.Host("h1").WorkingKeys(); len(keys) != 1 {
			t.Fatalf("h1 has %v", keys)
		}
	})
}

func TestPoolWithOtherSettingsKeepsTheKeysOfGuests(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		db := h.unknownVMInMisconfiguredPool()
		h.resolve(unknown(db), meta.ResolutionAccept)
		<-time.After(2 * time.Minute)
		list, err := h.Host("h1").Client().ListStorageKeys(t.Context(), "ceph", "")
		h.must(err)
		if list.Keys[0].Pool != "ceph" {
			t.Errorf("the host has the keys %+v", list.Keys)
		}
	})
}

func TestVolumeInAMissingPoolIsNotReady(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.detachedVolume()
		h.inPool("local", "h1")
		backup := h.backUp()
		h.addCeph("ceph")
		h.must(h.tryChangePool("ceph"))
		h.inPool("ceph", "h1")
		h.restore(backup)
		<-time.After(time.Minute)
		if v := h.volume(); atlas.IsTrue(v.Status.Readiness, meta.ConditionReady) {
			t.Errorf("Ready in the missing pool %s", v.Status.StoragePool)
		}
		h.must(h.deleteVolume())
		<-time.After(time.Minute)
		if namespaces, users, _ := h.CephContent(); h.volume() == nil && len(namespaces) > 0 {
			t.Errorf("the volume is gone, but Ceph has %v %v", namespaces, users)
		}
	})
}

func TestAcceptedLocalCopyDoesNotOverwriteCeph(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		id := h.detachedShared()
		h.Host("h2").ForgeVolume(metalv1.Volume{ID: id, State: metalv1.VolumeReady, SizeMiB: 1024})
		h.Host("h2").WriteVolume(id, "stale")
		h.resolve(atlas.UnknownVolumeReference("h2", id), meta.ResolutionAccept)
		other := atlas.UnknownVolumeReference("h1", id)
		h.finding(other, "stays")
		h.resolve(other, meta.ResolutionEnforce)
		<-time.After(3 * time.Minute)
		if h.volume().Status.StoragePool == "ceph" {
			t.Errorf("the namespace now has %q", h.Host("h2").ReadVolume(id))
		}
	})
}

func TestHostCannotClaimAnAttachment(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.addCeph("ceph")
		h.must(h.tryAddVolume("data", atlasv1.VolumeSpec{SizeMiB: 1024, StoragePool: "ceph"}))
		id := h.fillVolume()
		web := h.create("web", pinned("h2"))
		forged := *h.onHost(web)
		forged.Desired.Volumes = []metalv1.VolumeAttachment{{ID: "data-000000000000", Name: "data"}}
		for _, pattern := range []string{"GET /v1/vms/" + forged.ID, "PUT /v1/vms/" + forged.ID + "/volumes"} {
			h.Host("h2").Handle(pattern, func(w http.ResponseWriter, _ *http.Request) { atlastest.WriteJSON(w, http.StatusOK, forged) })
		}
		h.Host("h2").FailVM(forged.ID, &metalv1.Fault{Message: "wake up"})
		h.lacksKey("h2", metalv1.VolumeNamespace(id))
	})
}

func TestPoolWithOtherSettingsCanBeReplaced(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		db := h.unknownVMInMisconfiguredPool()
		_, err := poolKind.Delete(t.Context(), h.Store, named("ceph"))
		h.must(err)
		h.addCeph("ceph")
		h.resolve(unknown(db), meta.ResolutionAccept)
		h.ready("db")
		h.cephHas(bootDisk("h1", db))
	})
}

func TestHostCannotClaimALostVM(t *testing.T) {
	for name, test := range map[string]struct {
		edit      func(*atlasv1.VirtualMachine)
		namespace func(*history) string
	}{
		"boot disk": {inCeph, func(h *history) string { return metalv1.VMNamespace(h.vm("db").Status.ID) }},
		"volume":    {withData, func(h *history) string { return metalv1.VolumeNamespace(h.volume().Status.ID) }},
	} {
		t.Run(name, func(t *testing.T) {
			inHistory(t, func(t *testing.T, h *history) {
				h.addCeph("ceph")
				h.must(h.tryAddVolume("data", atlasv1.VolumeSpec{SizeMiB: 1024, StoragePool: "ceph"}))
				db := h.create("db", test.edit)
				spec := h.Host("h1").Spec(db.Status.ID)
				h.removeHost("h1")
				h.says("db", "was removed")

				h.Host("h2").Seed(db.Status.ID, spec)
				h.lacksKey("h2", test.namespace(h))
				h.says("db", "host h2 reports the VM")

				h.resolve(stored("db"), meta.ResolutionAccept)
				wait.Until(t, "h2 has the key", func() ([]string, bool) {
					keys := h.Host("h2").WorkingKeys()
					return keys, slices.Contains(keys, test.namespace(h))
				})
			})
		})
	}
}

func TestWithdrawnClaimLeavesTheVMLost(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.addCeph("ceph")
		db := h.create("db", inCeph)
		h.removeHost("h1")
		h.Host("h2").Seed(db.Status.ID, h.Host("h1").Spec(db.Status.ID))
		h.finding(stored("db"), "host h2 reports the VM")
		h.Host("h2").Forget(db.Status.ID)
		h.says("db", "was removed")
		h.delete("db")
		h.gone("db")
	})
}

func TestSharedDiskIsFollowedToAHostWithItsKey(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.addCeph("ceph")
		h.create("db", inCeph)
		backup := h.backUp()
		db := h.migrate("db", "h2")
		h.restore(backup, func() { h.SetCephFaults(atlastest.CephFaults{Down: true}) })
		h.says("db", "waiting for storage pool ceph to confirm")
		h.SetCephFaults(atlastest.CephFaults{})
		h.sameVM(h.moved("db", "h2"), db)
		h.cephHas(bootDisk("h2", db))
	})
}

func TestRemovedHostRejoinsWithASharedDisk(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.addCeph("ceph")
		db := h.create("db", inCeph)
		status := atlastest.Get(h.Region, atlas.Hosts, "h1").Status
		h.removeHost("h1")
		h.cephHas(bootDisk("-", db))

		h.Host("h1").SetDown(false)
		status.RegisteredAt = time.Now()
		h.Update(func(tx store.Tx) error {
			return atlas.Hosts.Create(tx, &atlas.Host{Name: "h1", Status: status})
		})
		h.ready("db")
		h.cephHas(bootDisk("h1", db))
	})
}
