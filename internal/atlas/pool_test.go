package atlas_test

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/hosts"
	"freehold.dev/freehold/internal/atlas/pools"
	"freehold.dev/freehold/internal/atlas/vms"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/wait"
)

var (
	rootKey, _ = secrets.Parse("test", bytes.Repeat([]byte("a"), 64))
	poolKind   = pools.Definition(rootKey)
)

func (c *chaos) poolController() *pools.Controller {
	return pools.New(pools.Config{
		Store: c.Store, Connect: c.connect, Sealer: rootKey, Installation: cmp.Or(c.installation, "first"), RootFS: vms.RootFS,
		Open:     func(client ceph.Client) pools.Cluster { return c.OpenCeph(client) },
		StepDown: func(error) { c.stepDowns.Add(1) },
	})
}

type poolSpec = atlasv1.StoragePoolSpec

// cephSpec returns the spec for the RADOS pool of the given name.
func cephSpec(name string, edits ...func(*poolSpec)) poolSpec {
	spec := poolSpec{Driver: atlasv1.DriverCeph, Ceph: &atlasv1.CephPool{Monitors: []string{"192.0.2.1"}, Pool: name, User: "server", Key: atlastest.CephKey}}
	for _, edit := range edits {
		edit(&spec)
	}
	return spec
}

func (h *history) tryAddStorage(name string, spec poolSpec) error {
	_, err := poolKind.Create(h.t.Context(), h.Store, resource.Request{}, &atlasv1.StoragePool{Metadata: meta.Metadata{Name: name}, Spec: spec})
	return err
}

func (h *history) addCeph(name string, edits ...func(*poolSpec)) {
	h.t.Helper()
	h.must(h.tryAddStorage(name, cephSpec(name, edits...)))
	h.poolIs(name, "True")
}

func (h *history) storage(name string) *atlas.StoragePool {
	return atlastest.Get(h.Region, atlas.StoragePools, name)
}

func (h *history) tryEditCeph(edit func(*poolSpec)) error {
	return atlastest.TryUpdate(h.Region, poolKind, named("ceph"), func(pool *atlasv1.StoragePool) { edit(&pool.Spec) })
}

// poolIs waits until "READY REASON MESSAGE FAULTS" of a pool contains text.
func (h *history) poolIs(name, text string) {
	h.t.Helper()
	wait.Within(h.t, 2*time.Minute, name+" is "+text, func() (string, bool) {
		status := h.storage(name).Status
		ready := atlas.ReadyCondition(status.Readiness)
		got := fmt.Sprintf("%s %s %s %v", ready.Status, ready.Reason, ready.Message, status.HostFaults)
		return got, strings.Contains(got, text)
	})
}

func inCeph(vm *atlasv1.VirtualMachine) { vm.Spec.StoragePool = "ceph" }

// cephHas waits until Ceph has only the namespaces of the given disks and of images, and each disk's host alone has
// a key for it. A disk has the form "HOST POOL/NAMESPACE", and the host "-" has no keys.
func (h *history) cephHas(disks ...string) {
	h.t.Helper()
	slices.Sort(disks)
	wait.Within(h.t, 3*time.Minute, fmt.Sprint("Ceph has ", disks), func() (string, bool) {
		namespaces, users, _ := h.CephContent()
		var got []string
		keys := 0
		for _, path := range namespaces {
			_, namespace, _ := strings.Cut(path, "/")
			var holders []string
			for _, host := range h.Hosts() {
				if slices.Contains(host.WorkingKeys(), namespace) {
					holders = append(holders, host.Name)
				}
			}
			keys += len(holders)
			if len(holders) > 0 || !strings.HasPrefix(namespace, metalv1.ImageNamespacePrefix) {
				got = append(got, cmp.Or(strings.Join(holders, ","), "-")+" "+path)
			}
		}
		slices.Sort(got)
		return fmt.Sprint(got, users), slices.Equal(got, disks) && len(users) == keys
	})
}

func bootDisk(host string, vm *atlas.VM) string {
	return host + " ceph/" + metalv1.VMNamespace(vm.Status.ID)
}
func dataDisk(host, pool, id string) string {
	return host + " " + pool + "/" + metalv1.VolumeNamespace(id)
}

func (h *history) allocatedDisk(host string, want int64) {
	h.t.Helper()
	if got := atlastest.Get(h.Region, atlas.Hosts, host).Status.Allocated.DiskMiB; got != want {
		h.t.Errorf("host %s has allocated %d MiB, want %d", host, got, want)
	}
}

func (h *history) removeHost(name string) {
	h.Host(name).SetDown(true)
	req := named(name)
	req.Flags = map[string]bool{resource.FlagForce: true}
	_, err := hosts.Definition().(*resource.Definition[atlasv1.HostSpec, atlasv1.HostStatus]).Delete(h.t.Context(), h.Store, req)
	h.must(err)
}

func TestCephPoolValidation(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.addCeph("ceph")
		for want, edit := range map[string]func(*poolSpec){
			"spec.ceph: Required":   func(s *poolSpec) { s.Ceph = nil },
			"spec.ceph: Forbidden":  func(s *poolSpec) { s.Driver = "" },
			"spec.ceph.monitors[0]": func(s *poolSpec) { s.Ceph.Monitors = []string{"ceph.example.com"} },
			"v1 protocol":           func(s *poolSpec) { s.Ceph.Monitors = []string{"192.0.2.9:6789"} },
			"spec.ceph.pool":        func(s *poolSpec) { s.Ceph.Pool = "a b" },
			"spec.ceph.user":        func(s *poolSpec) { s.Ceph.User = atlastest.CephKey },
			"spec.ceph.key: Req":    func(s *poolSpec) { s.Ceph.Key = "" },
			"spec.ceph.key: Inv":    func(s *poolSpec) { s.Ceph.Key += " --x" },
			"ceph already uses":     func(s *poolSpec) { s.Ceph.Pool = "ceph" },
		} {
			err := h.tryAddStorage("other", cephSpec("other", edit))
			h.refused(err, want)
			if strings.Contains(err.Error(), atlastest.CephKey) {
				t.Errorf("the error has the key: %v", err)
			}
		}
		h.refused(h.tryEditCeph(func(s *poolSpec) { s.Ceph.Pool = "other" }), "spec.ceph.pool: Forbidden")
		h.refused(h.tryEditCeph(func(s *poolSpec) { *s = poolSpec{Driver: atlasv1.DriverLocal} }), "spec.driver: Forbidden")

		before := h.storage("ceph")
		h.must(h.tryEditCeph(func(*poolSpec) {}))
		h.must(h.tryEditCeph(func(s *poolSpec) { s.Ceph.Key = atlastest.CephKey + "\n" }))
		if after := h.storage("ceph"); after.Revision != before.Revision {
			t.Error("the same key has changed the pool")
		}
		if data, _ := json.Marshal(before); bytes.Contains(data, []byte(atlastest.CephKey)) || poolKind.Render(before).Spec.Ceph.Key != "" {
			t.Error("the key is stored in the clear, or is served")
		}

		h.must(h.tryAddStorage("twin", cephSpec("ceph", func(s *poolSpec) { s.Ceph.Monitors = []string{"192.0.2.2"} })))
		h.poolIs("twin", "False Duplicate")
		h.refused(h.tryCreate("db", func(vm *atlasv1.VirtualMachine) { vm.Spec.StoragePool = "none" }), "spec.storagePool")
		h.create("db", inCeph)
		h.refused(h.tryUpdate("db", func(vm *atlas.VM) { vm.Spec.StoragePool = "local" }), "spec.storagePool: Forbidden")
		_, err := poolKind.Delete(t.Context(), h.Store, named("ceph"))
		h.refused(err, `the boot disk of virtual machine "db"`)
	})
}

func TestSharedDisksFollowTheirVM(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.addCeph("ceph")
		const huge = 2 << 20 // more than any host has
		h.must(h.tryAddVolume("data", atlasv1.VolumeSpec{SizeMiB: huge, StoragePool: "ceph"}))
		began := time.Now()
		db := h.create("db", inCeph, withData, func(vm *atlasv1.VirtualMachine) { vm.Spec.DiskMiB = huge })
		if took := time.Since(began); took > 15*time.Second {
			t.Errorf("the VM took %v", took)
		}
		id := h.volume().Status.ID
		h.cephHas(bootDisk("h1", db), dataDisk("h1", "ceph", id))
		h.must(h.resizeVolume(huge + 1024))
		h.change("db", func(vm *atlas.VM) { vm.Spec.DiskMiB += 1024 })
		h.volumeIs("Attached h1 True")
		h.allocatedDisk("h1", 0)

		h.migrate("db", "h2")
		h.cephHas(bootDisk("h2", db), dataDisk("h2", "ceph", id))
		h.Host("h2").SetStorageRoute(netip.MustParseAddr("198.51.100.2"), "")
		h.must(h.tryEditCeph(func(s *poolSpec) { s.Ceph.Monitors = []string{"192.0.2.7:3301"} }))
		h.cephHas(bootDisk("h2", db), dataDisk("h2", "ceph", id))
		_, _, before := h.CephContent()
		h.checkRest()
		if _, _, after := h.CephContent(); after != before {
			t.Errorf("%d changes to Ceph at rest", after-before)
		}

		h.delete("db")
		h.gone("db")
		h.cephHas(dataDisk("h2", "ceph", id))
		h.drain("h2")
		h.volumeIs("Detached h1 True")
		h.cephHas(dataDisk("h1", "ceph", id))
		h.must(h.deleteVolume())
		h.volumeIs("gone")
		h.cephHas()

		h.Update(func(tx store.Tx) error {
			_, err := tx.Delete(atlas.Images.Kind.Name, "debian", 0)
			return err
		})
		wait.Within(t, 11*time.Minute, "the base image is removed", func() ([]string, bool) {
			<-time.After(time.Minute)
			namespaces, _, _ := h.CephContent()
			return namespaces, len(namespaces) == 0
		})
	})
}

func TestSharedDiskIsClonedAndRestored(t *testing.T) {
	withDatabase(t, func(t *testing.T, h *history) {
		h.deleteDatabase()
		h.addCeph("ceph")
		db := h.create("db", inCeph, pinned("h1"), func(vm *atlasv1.VirtualMachine) { vm.Spec.DiskMiB = 64 })
		h.must(h.trySnapshot("before"))
		h.is(atlas.Snapshots.Kind, "before", "True")
		fromSnapshot := func(vm *atlasv1.VirtualMachine) { vm.Spec.Image, vm.Spec.Snapshot = "", "before" }
		clone := h.create("clone", fromSnapshot, pinned("h2"))
		h.create("local", fromSnapshot, pinned("h3"), func(vm *atlasv1.VirtualMachine) { vm.Spec.StoragePool = "local" })
		h.cephHas(bootDisk("h1", db), bootDisk("h2", clone))
		h.allocatedDisk("h3", db.Spec.DiskMiB)

		h.backUpVM()
		h.delete("db")
		h.gone("db")
		h.restoreVM("again", restoreSpec{Backup: "nightly"}, "True")
		h.cephHas(bootDisk("h1", h.ready("db")), bootDisk("h2", clone))
	})
}

func TestSharedDiskSurvivesRelocationAndProtection(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.addCeph("ceph")
		h.Host("h1").FailLaunches(&metalv1.Fault{Code: metalv1.CodeInternal, Message: "QEMU exited"})
		db := h.create("db", inCeph)
		h.cephHas(bootDisk("h2", db))
		h.delete("db")
		h.edit("db", func(vm *atlas.VM) { vm.Annotations = map[string]string{meta.AnnotationProtected: "true"} })
		h.says("db", "the VM is protected")
		h.edit("db", func(vm *atlas.VM) { atlas.RemoveFinalizer(&vm.Metadata) })
		h.gone("db")
		h.cephHas(bootDisk("-", db))
	})
}

func TestCephPoolFaults(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.Host("h1").SetStorageRoute(netip.Addr{}, "")
		h.must(h.tryAddStorage("ceph", cephSpec("ceph", func(s *poolSpec) { s.Ceph.Key = "B" + atlastest.CephKey[1:] })))
		h.must(h.tryCreate("db", inCeph))
		h.says("db", "storage pool ceph is not ready: Ceph does not let the user server")
		h.poolIs("ceph", "h1 no route to the monitor 192.0.2.1:3300")
		h.must(h.tryEditCeph(func(s *poolSpec) { s.Ceph.Key = atlastest.CephKey }))
		db := h.ready("db")
		h.cephHas(bootDisk("h2", db))

		h.SetCephFaults(atlastest.CephFaults{ClusterID: "other"})
		h.poolIs("ceph", "WrongCluster")
		h.SetCephFaults(atlastest.CephFaults{OSDsDown: true})
		h.poolIs("ceph", "OSDsUnavailable")
		h.SetCephFaults(atlastest.CephFaults{Full: true})
		h.poolIs("ceph", "False Full")
		h.must(h.tryCreate("web", inCeph))
		h.says("web", "is full")
		h.delete("web")
		h.gone("web")
		move := h.startMigration("db", "h3")
		h.is(atlas.Migrations.Kind, move, "storage pool ceph is full")
		h.SetCephFaults(atlastest.CephFaults{})
		h.moved("db", "h3")

		h.SetCephFaults(atlastest.CephFaults{Down: true})
		h.poolIs("ceph", "Unreachable")
		h.delete("db")
		h.says("db", "erasing the disk: storage pool ceph is not ready: the Ceph cluster at 192.0.2.1:3300 does not respond")
		h.restore(h.backUp())
		h.SetCephFaults(atlastest.CephFaults{Full: true})
		h.says("db", "the disk's data is freed")
		h.SetCephFaults(atlastest.CephFaults{})
		h.gone("db")
		h.cephHas()
	})
}

func TestDeniedKeyIsAHostFault(t *testing.T) {
	inHistory(t, func(_ *testing.T, h *history) {
		h.addCeph("ceph")
		h.SetCephFaults(atlastest.CephFaults{ReadOnlyUsers: true})
		h.must(h.tryCreate("db", inCeph))
		h.poolIs("ceph", "h1 Ceph does not let the user server manage the host's keys")
		h.SetCephFaults(atlastest.CephFaults{})
		h.ready("db")
		h.poolIs("ceph", "[]")
	})
}

// A reboot is short if no volume has to be copied, so the fallback needs no separate request.
func TestSharedVolumesLetAMigrationFallBackToCold(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.addCeph("ceph")
		h.must(h.tryAddVolume("data", atlasv1.VolumeSpec{SizeMiB: 1024, StoragePool: "ceph"}))
		h.fillVolume()
		h.Host("h2").FailMigrations(&metalv1.Fault{Reason: metalv1.ReasonLiveTimeout})
		m := &atlasv1.Migration{Spec: atlasv1.MigrationSpec{VirtualMachine: "db", Host: "h2", Mode: atlasv1.MigrationAuto}}
		created, err := migrationKind.Create(t.Context(), h.Store, resource.Request{}, m)
		h.must(err)
		wait.Until(t, "the migration is cold", func() (*atlas.Migration, bool) {
			m := atlastest.Get(h.Region, atlas.Migrations, created.Stored.Name)
			return m, m.Status.Mode == atlasv1.MigrationCold
		})
	})
}

func TestSharedDiskOfARemovedHost(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.addCeph("ceph")
		h.must(h.tryAddVolume("data", atlasv1.VolumeSpec{SizeMiB: 1024, StoragePool: "ceph"}))
		db := h.create("db", inCeph, withData)
		id := h.volume().Status.ID
		h.removeHost("h1")
		h.says("db", "its disk is intact in storage pool ceph")
		h.volumeIs("the data is intact in storage pool ceph")
		h.cephHas(bootDisk("-", db), dataDisk("-", "ceph", id))

		h.must(h.deleteVolume())
		h.volumeIs("gone")
		h.cephHas(bootDisk("-", db))
		h.delete("db")
		h.gone("db")
		h.cephHas()
	})
}

func TestUnknownSharedDisksKeepTheirKeys(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.addCeph("ceph")
		kept := h.create("kept", inCeph, pinned("h3"))
		backup := h.backUp()
		db, web := h.create("db", inCeph, pinned("h1")), h.create("web", inCeph, pinned("h1"))
		h.restore(backup)
		h.finding(unknown(web), "its data stays in the namespace")
		h.allocatedDisk("h1", 0)
		h.Host("h1").SetStorageRoute(netip.MustParseAddr("198.51.100.1"), "")
		h.cephHas(bootDisk("h1", db), bootDisk("h1", web), bootDisk("h3", kept))

		h.resolve(unknown(web), meta.ResolutionEnforce)
		h.resolve(unknown(db), meta.ResolutionAccept)
		h.ready("db")
		h.cephHas(bootDisk("h1", db), bootDisk("-", web), bootDisk("h3", kept))

		// Another installation takes over the hosts.
		h.installation = "second"
		h.replaceServer()
		h.addPool("lan")
		h.finding(unknown(db), "storage pool ceph does not exist")
		h.addCeph("ceph")
		h.finding(unknown(db), "adopt the VM as db")
		h.resolve(unknown(db), meta.ResolutionAccept)
		h.ready("db")
		h.delete("db")
		h.gone("db")
		h.cephHas(bootDisk("-", web), bootDisk("h3", kept))
	})
}

func (h *history) tryChangePool(pool string) error {
	return atlastest.TryUpdate(h.Region, volumeKind, named("data"), func(v *atlasv1.Volume) { v.Spec.StoragePool = pool })
}

// inPool waits until the volume has settled in a pool on a host.
func (h *history) inPool(pool, host string) {
	h.t.Helper()
	h.volumeIs("Detached " + host + " True")
	v := h.volume()
	if s := v.Status; s.StoragePool != pool || s.TargetStoragePool != "" || s.FormerStoragePool != "" || h.Host(host).ReadVolume(s.ID) != "records" {
		h.t.Fatalf("the volume is not only in %s: %+v", pool, s)
	}
}

func TestVolumeChangesItsPool(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.MigrationTime = 20 * time.Second
		h.addCeph("ceph")
		h.addCeph("far", func(s *poolSpec) { s.HostSelector = atlasv1.LabelHost + "=h3" })
		h.must(h.tryAddStorage("near", poolSpec{HostSelector: atlasv1.LabelHost + "=h2"}))
		h.addVolume()
		id := h.fillVolume()
		h.refused(h.tryChangePool("ceph"), "detach it first")
		h.delete("db")
		h.gone("db")
		h.inPool("local", "h1")
		h.refused(h.tryChangePool("none"), "spec.storagePool")

		h.must(h.tryChangePool("ceph"))
		wait.Within(t, time.Minute, "the copy makes progress", func() (*atlas.Volume, bool) { return h.volume(), h.volume().Status.Progress != nil })
		h.must(h.tryChangePool("local"))
		h.inPool("local", "h1")
		h.cephHas()

		backup := h.backUp()
		h.must(h.tryChangePool("ceph"))
		h.inPool("ceph", "h1")
		h.allocatedDisk("h1", 0)
		h.restore(backup) // it does not copy the volume back
		<-time.After(time.Minute)
		h.inPool("ceph", "h1")

		h.must(h.tryChangePool("far"))
		h.inPool("far", "h3")
		h.cephHas(dataDisk("h3", "far", id))
		h.must(h.tryChangePool("near"))
		h.volumeIs("no host can move the volume from storage pool far to near")
		h.must(h.tryChangePool("local"))
		h.volumeIs("Moving h3")
		h.allocatedDisk("h3", 1024)
		h.inPool("local", "h3")
		h.cephHas()
		h.must(h.tryChangePool("near"))
		h.inPool("near", "h2")

		h.must(h.tryChangePool("ceph"))
		web := h.create("web", withData)
		h.cephHas(dataDisk(web.Status.Host, "ceph", id))
	})
}

// An outdated database has the erasure of a pool pending, to which the volume has since returned.
func TestOutdatedErasureSparesTheData(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.addCeph("ceph")
		h.must(h.tryAddVolume("data", atlasv1.VolumeSpec{SizeMiB: 1024, StoragePool: "ceph"}))
		id := h.fillVolume()
		h.delete("db")
		h.gone("db")
		h.inPool("ceph", "h1")
		h.must(h.tryChangePool("local"))
		h.volumeIs("erasing the copy in storage pool ceph")
		backup := h.backUp()
		h.must(h.tryChangePool("ceph"))
		h.inPool("ceph", "h1")
		h.restore(backup)
		<-time.After(time.Minute)
		h.inPool("ceph", "h1")
		h.cephHas(dataDisk("h1", "ceph", id))
	})
}

// TestSharedStorageChaos changes pools, migrates and deletes while the server restarts and Ceph and hosts fail.
func TestSharedStorageChaos(t *testing.T) {
	seeds := 20
	if testing.Short() {
		seeds = 1
	}
	for seed := range seeds {
		inHistory(t, func(t *testing.T, h *history) {
			h.rand = rand.New(rand.NewPCG(uint64(seed), 0))
			h.addCeph("ceph")
			h.addCeph("far")
			h.addVolume()
			id := h.fillVolume()
			h.change("db", detachData)
			for range 60 {
				h.disturbStorage()
				<-time.After(time.Duration(pick(h.chaos, 0, 300, 1000, 4000)) * time.Millisecond)
			}
			h.SetCephFaults(atlastest.CephFaults{})
			h.heal()
			h.did(h.tryChangePool("ceph"))
			for _, vm := range atlastest.List(h.Region, atlas.VMs) {
				h.delete(vm.Name)
				h.gone(vm.Name)
			}
			h.inPool("ceph", "h1")
			h.cephHas(dataDisk("h1", "ceph", id))
		})
	}
}

func (h *history) disturbStorage() {
	name, host := pick(h.chaos, "a", "b"), pick(h.chaos, hostNames...)
	switch h.rand.IntN(8) {
	case 0, 1:
		h.did(h.tryCreate(name, inCeph), "create", name)
	case 2:
		h.delete(name)
	case 3:
		_, err := migrationKind.Create(h.t.Context(), h.Store, resource.Request{}, &atlasv1.Migration{Spec: atlasv1.MigrationSpec{VirtualMachine: name}})
		h.did(err, "migrate", name)
	case 4:
		pool := pick(h.chaos, "local", "ceph", "far")
		h.did(h.tryChangePool(pool), "change to", pool)
	case 5:
		h.SetCephFaults(atlastest.CephFaults{Down: h.rand.IntN(3) == 0})
	case 6:
		h.Host(host).LoseResponses(2)
	case 7:
		h.stop()
		h.start()
	}
}
