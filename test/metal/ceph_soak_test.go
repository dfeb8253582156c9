//go:build integration && soak

//soak:part ceph

package metal

import (
	"errors"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	metalclient "freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/ceph/cluster"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/launcher"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// cephRig is a guest whose volume "data" is in Ceph and whose volume "logs" is on its host. It does the server's
// part by giving both hosts all keys.
type cephRig struct {
	*volumeRig
	cluster *cephCluster
}

// newCephRig boots the guest from a disk in bootPool, which may be empty.
func newCephRig(t *testing.T, bootPool string, o cluster.Options) *cephRig {
	c := newRegion(t).startCeph(o)
	return bootOnCeph(c, c.region.newPair(), bootPool)
}

func bootOnCeph(c *cephCluster, p *pair, bootPool string) *cephRig {
	r := &cephRig{cluster: c, volumeRig: &volumeRig{chaos: &chaos{pair: p, source: p.a, destination: p.b}, used: []string{"data", "logs"}}}
	spec := p.a.spec(p.address)
	spec.StoragePool = bootPool
	spec.Volumes = attachments("logs")
	for _, namespace := range []string{
		metalv1.VMNamespace(migratingVM), metalv1.ImageNamespace(spec.Image.RootFS.SHA256), metalv1.VolumeNamespace("data"), metalv1.VolumeNamespace("logs"),
	} {
		r.cluster.grant(p.a, namespace)
		r.cluster.grant(p.b, namespace)
	}
	p.a.createVolumes("logs")
	p.a.mustVolume(p.a.atlas().CreateVolume(p.t.Context(), "data", metalv1.VolumeSpec{SizeMiB: volumeMiB, StoragePool: cephPool}))
	p.boot(spec)
	r.slowJournal()
	r.attachAll()
	return r
}

func (r *cephRig) attachAll() {
	r.t.Helper()
	r.source.setVolumes(r.used...)
	r.waitAttached(r.used...)
	for _, id := range r.used {
		r.guestVolume(http.MethodPut, id)
	}
}

func (r *cephRig) ceph(command string) string {
	r.t.Helper()
	output, err := r.cluster.Ceph(r.t.Context(), strings.Fields(command)...)
	pathtest.Must(r.t, err)
	return output
}

// images returns the images and snapshots of the volume "data".
func (r *cephRig) images() (images []ceph.Image) {
	r.t.Helper()
	pathtest.Must(r.t, r.outside.in(func() (err error) {
		images, err = r.cluster.Client().List(r.t.Context(), metalv1.VolumeNamespace("data"))
		return err
	}))
	return images
}

// writer returns the address of the client that writes to the volume "data", which must have only one image.
func (r *cephRig) writer() string {
	r.t.Helper()
	image := r.images()[0].Ref
	var locks []ceph.Lock
	pathtest.Must(r.t, r.outside.in(func() (err error) {
		locks, err = r.cluster.Client().Locks(r.t.Context(), image)
		return err
	}))
	return locks[0].Address
}

// storageDaemons returns the sorted PIDs of the host's storage daemons.
func (h *host) storageDaemons() (pids []int) {
	dirs, _ := filepath.Glob(filepath.Join(h.base, "shared/*"))
	for _, dir := range dirs {
		if holder, _ := launcher.FindHolder(h.t.Context(), dir); holder != nil {
			pids = append(pids, holder.PID)
		}
	}
	slices.Sort(pids)
	return pids
}

func (h *host) signalStorageDaemons(s syscall.Signal) {
	h.t.Helper()
	pids := h.storageDaemons()
	if len(pids) == 0 {
		h.t.Fatal("the host has no storage daemon")
	}
	for _, pid := range pids {
		pathtest.Must(h.t, syscall.Kill(pid, s))
	}
}

// replacesDaemon waits until cause has made the source start a storage daemon.
func (r *cephRig) replacesDaemon(cause func()) {
	r.t.Helper()
	before := r.source.storageDaemons()
	cause()
	wait.Until(r.t, "a storage daemon is replaced", func() ([]int, bool) {
		after := r.source.storageDaemons()
		return after, len(after) == len(before) && !slices.Equal(after, before)
	})
	r.source.waitConverged(migratingVM)
}

func (h *host) awaitError(text string) {
	h.t.Helper()
	v := h.until(migratingVM, "reports "+text, func(v *metalv1.VM) bool {
		return v.Observed.Error != nil && strings.Contains(v.Observed.Error.Message, text)
	})
	h.t.Logf("%s: %s", v.Observed.State, v.Observed.Error.Message)
}

// cutOff drops the packets between a host and Ceph until the returned function is called.
func (h *host) cutOff() (heal func()) {
	const ports = "{ 3300, 6800-7300 }"
	return h.filter("output", "tcp dport "+ports+" drop", "input", "tcp sport "+ports+" drop")
}

// readExport returns the number of bytes in an export of the volume "data", and whether that is incremental.
func (r *cephRig) readExport(id string, spec metalv1.ExportSpec) (bytes int64, incremental bool) {
	r.t.Helper()
	api := r.source.atlas()
	export, err := api.CreateExport(r.t.Context(), migratingVM, id, spec)
	pathtest.Must(r.t, err)
	for _, disk := range export.Disks {
		body, err := api.OpenExportedDisk(r.t.Context(), migratingVM, id, disk.Name)
		pathtest.Must(r.t, err)
		n, err := io.Copy(io.Discard, body)
		pathtest.Must(r.t, errors.Join(err, body.Close()))
		if disk.Name == "data" {
			bytes, incremental = n, disk.Incremental
		}
	}
	pathtest.Must(r.t, api.DeleteExport(r.t.Context(), migratingVM, id))
	return bytes, incremental
}

// fillEnd writes more than the buffers of an export can hold to the part of the volume "data" that growth has added.
func (r *cephRig) fillEnd() {
	r.t.Helper()
	config := filepath.Join(r.t.TempDir(), "ceph.conf")
	pathtest.Must(r.t, os.WriteFile(config, r.cluster.Client().Config(), 0o600))
	image := "rbd:" + r.cluster.Client().Spec(r.images()[0].Ref) + ":id=" + cluster.User + ":conf=" + config
	pathtest.Must(r.t, r.outside.in(exec.Command("qemu-io", "-f", "raw", "-c", "write -P 7 16M 32M", image).Run))
}

// interruptRead ends an export of the stopped VM, which kills the reader that holds the lock of the volume "data".
func (r *cephRig) interruptRead() {
	r.t.Helper()
	api := r.source.atlas()
	export := r.source.export(metalv1.ExportSpec{})
	body, err := api.OpenExportedDisk(r.t.Context(), migratingVM, export.ID, "data")
	pathtest.Must(r.t, err)
	defer body.Close()
	_, err = io.CopyN(io.Discard, body, 1000)
	pathtest.Must(r.t, errors.Join(err, api.DeleteExport(r.t.Context(), migratingVM, export.ID)))
	r.t.Log("the lock is held by", r.writer())
}

func TestSharedDiskOperations(t *testing.T) {
	for name, bootPool := range map[string]string{"shared boot disk": cephPool, "local boot disk": ""} {
		t.Run(name, func(t *testing.T) { testSharedDiskOperations(t, newCephRig(t, bootPool, cluster.Options{})) })
	}
}

func testSharedDiskOperations(t *testing.T, r *cephRig) {
	r.runLive(t, "growth and limits", func() {
		r.limitDisks(50)
		for range 2 {
			r.source.growVolume("data")
			r.waitAttached(r.used...)
		}
		for _, mib := range []int64{300, 320} {
			r.source.must(r.source.atlas().SetDisk(r.t.Context(), migratingVM, mib))
			r.source.waitConverged(migratingVM)
		}
	})
	r.runLive(t, "live migration", func() { r.migrate(live) })
	r.runLoaded(t, "cold migration", func() { r.migrate(metalv1.MigrationCold) })
	r.run(t, "restore points", func() {
		first := r.capture("first")
		second := r.capture("second")
		r.moveQuietly("with-points", live)
		r.rollBack("first", first)
		r.checkRecords()
		r.rollBack("second", second)
		if bytes, _ := r.readExport("point", metalv1.ExportSpec{RestorePoint: "first"}); bytes == 0 {
			r.t.Error("the export of a restore point is empty")
		}
		r.underLoad(func() {
			for _, id := range []string{"first", "second"} {
				pathtest.Must(r.t, r.source.atlas().DeleteRestorePoint(r.t.Context(), migratingVM, id))
			}
			wait.Until(r.t, "only the volume remains", func() ([]ceph.Image, bool) {
				images := r.images()
				return images, len(images) == 1 && images[0].Parent == ceph.Ref{}
			})
		})
	})
	r.runLive(t, "exports", func() {
		r.readExport("full", metalv1.ExportSpec{})
		if _, incremental := r.readExport("increment", metalv1.ExportSpec{Since: "full"}); !incremental {
			r.t.Error("the second export is not incremental")
		}
	})
	r.run(t, "an interrupted export leaves no lock for the next host", func() {
		r.power(metalv1.PowerStopped)
		r.fillEnd()
		r.interruptRead()
		r.moveQuietly("stopped", metalv1.MigrationCold)
		r.power(metalv1.PowerRunning)
		r.checkRecords()
	})
	r.run(t, "volumes change pools", func() {
		r.checkRecords()
		for _, id := range r.used {
			r.guestVolume(http.MethodDelete, id)
		}
		r.source.setVolumes()
		for id, pool := range map[string]string{"data": "", "logs": cephPool} {
			r.source.waitReleased(id)
			r.source.mustVolume(r.source.atlas().UpdateVolume(r.t.Context(), id, metalv1.VolumeUpdate{StoragePool: &pool}))
			r.source.untilVolume(id, "has moved", func(v *metalv1.Volume) bool { return v.State == metalv1.VolumeReady && v.StoragePool == pool })
		}
		r.attachAll()
		r.checkRecords()
		if _, err := os.Stat(r.source.volumeFile("logs")); !errors.Is(err, os.ErrNotExist) {
			r.t.Errorf("the former file of the volume: %v", err)
		}
	})
	if r.source.waitConverged(migratingVM).Desired.StoragePool == cephPool {
		return
	}
	r.runLoaded(t, "the boot disk moves to Ceph, despite a restart of metald", func() {
		h := r.source
		r.power(metalv1.PowerStopped)
		h.must(h.atlas().SetStoragePool(r.t.Context(), migratingVM, cephPool))
		h.kill()
		h.start()
		h.until(migratingVM, "has moved", func(v *metalv1.VM) bool { return v.Desired.StoragePool == cephPool && v.DiskMove == nil })
		r.power(metalv1.PowerRunning)
		wait.Until(r.t, "the former disk is gone", func() ([]string, bool) {
			layers, _ := filepath.Glob(filepath.Join(h.base, "vms", migratingVM, "*.qcow2"))
			return layers, len(layers) == 0
		})
	})
}

// abortAfterHandover aborts a live migration whose source still has the paused guest, after the destination has
// written to the shared disks. It calls before first.
func (r *cephRig) abortAfterHandover(id string, before func()) {
	r.t.Helper()
	r.id = id
	r.used = []string{"data"} // an abort discards the writes to a local volume
	boot := r.bootID(r.address)
	frozen := r.reach("start", r.put(from(r.source, live)))
	heal := r.destination.filter("output", "tcp dport 9001 drop")
	frozen.send(syscall.SIGCONT)
	r.destination.waitMigration(id, metalv1.MigrationReady)
	r.checkRecords()
	heal()
	before()
	r.destination.abort(id)
	r.source.waitConverged(migratingVM)
	if r.bootID(r.address) == boot {
		r.t.Error("the guest has resumed with memory that is older than its disks")
	}
	r.checkRecords()
}

func TestSharedDiskFaults(t *testing.T) {
	r := newCephRig(t, cephPool, cluster.Options{OSDs: 3, Persistent: true})
	h := r.source
	r.runLive(t, "the storage daemons are killed", func() {
		r.replacesDaemon(func() { h.signalStorageDaemons(syscall.SIGKILL) })
	})
	r.runLive(t, "they hang", func() {
		r.replacesDaemon(func() { h.signalStorageDaemons(syscall.SIGSTOP) })
	})
	r.runLive(t, "they are killed while metald is down", func() {
		r.replacesDaemon(func() {
			h.kill()
			h.signalStorageDaemons(syscall.SIGKILL)
			h.start()
		})
	})
	r.runLive(t, "a key is replaced", func() {
		r.replacesDaemon(func() { r.cluster.grant(h, metalv1.VolumeNamespace("data")) })
	})
	r.runLive(t, "a daemon is blocklisted", func() {
		writer := r.writer()
		r.replacesDaemon(func() { r.ceph("osd blocklist add " + writer) })
	})
	r.runLive(t, "an OSD dies", func() { r.cluster.Kill(cluster.OSD(1)) })
	pathtest.Must(t, r.cluster.Restart())
	r.runLive(t, "the cluster hangs", func() {
		r.cluster.Freeze()
		defer r.cluster.Resume()
		h.awaitError("does not respond")
		_, err := h.atlas().CreateRestorePoint(r.t.Context(), migratingVM, "outage")
		r.t.Log(err)
		if err == nil {
			r.t.Error("a restore point was taken during the outage")
		}
	})
	r.runLive(t, "the pool is full", func() {
		r.ceph("osd pool set-quota " + cluster.Pool + " max_bytes 1024")
		defer r.ceph("osd pool set-quota " + cluster.Pool + " max_bytes 0")
		h.awaitError("is full")
		_, err := h.atlas().CreateExport(r.t.Context(), migratingVM, "full", metalv1.ExportSpec{})
		if metalclient.ErrorCode(err) != metalv1.CodeUnavailable {
			r.t.Errorf("export while the pool is full: %v", err)
		}
		r.page(r.address, "/volumes") // the guest still runs
	})
	r.runLive(t, "a destination without Ceph leaves the guest where it is", func() {
		defer r.destination.cutOff()()
		r.t.Log(r.destination.migrate("cut-off", from(h, live), metalv1.MigrationFailed).Error.Message)
	})
	r.runLoaded(t, "a host that is cut off fences the writes that it could not send", func() {
		writer := r.writer()
		heal := h.cutOff()
		h.awaitError("does not respond")
		h.signalQEMU(syscall.SIGKILL)
		h.awaitError("cannot close the shared disks")
		heal()
		h.waitConverged(migratingVM)
		if blocked := r.ceph("osd blocklist ls"); !strings.Contains(blocked, writer) {
			r.t.Errorf("the client at %s is not on the blocklist:\n%s", writer, blocked)
		}
	})
	r.run(t, "a guest that has run elsewhere boots again after an abort", func() {
		r.abortAfterHandover("aborted", func() {})
	})
	r.run(t, "after a forced abort, it waits for the other copy", func() {
		r.abortAfterHandover("forced", func() {
			_, err := h.atlas().AbortMigration(r.t.Context(), r.id, true)
			pathtest.Must(r.t, err)
			h.awaitError("is in use by the machine at " + r.destination.address.String())
		})
	})
	r.runLive(t, "a second host refuses a disk that is in use", func() {
		other := r.destination
		spec := other.spec("")
		spec.StoragePool = cephPool
		other.create(migratingVM, spec)
		other.awaitError("is in use by the machine at " + h.address.String())
		other.must(other.atlas().DeleteVM(r.t.Context(), migratingVM))
		other.waitDeleted(migratingVM)
	})
}

func TestSharedDiskBootsWithoutItsImage(t *testing.T) {
	c := newRegion(t).startCeph(cluster.Options{})
	p := c.region.newPair()
	r := &cephRig{cluster: c, volumeRig: &volumeRig{chaos: &chaos{pair: p, source: p.a, destination: p.b}}}
	spec := p.a.spec(p.address)
	spec.MemoryMiB = 256
	spec.StoragePool = cephPool
	spec.Image = metalv1.ImageSpec{Ref: "disk@1", Architecture: "amd64", Boot: metalv1.BootDisk, RootFS: p.images.source("disk.qcow2")}
	c.grant(p.a, metalv1.ImageNamespace(spec.Image.RootFS.SHA256))
	c.grant(p.a, metalv1.VMNamespace(migratingVM))
	c.grant(p.b, metalv1.VMNamespace(migratingVM))
	p.boot(spec)
	r.underLoad(func() {
		r.moveQuietly("live", live)
		r.power(metalv1.PowerStopped)
		r.power(metalv1.PowerRunning)
	})
	if images, _ := filepath.Glob(filepath.Join(p.b.base, "images/*/rootfs")); len(images) > 0 {
		t.Errorf("the destination has received %v", images)
	}
}
