//go:build integration && soak

//soak:part migration-guests

package metal

import (
	"fmt"
	"net/http"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/proctest"
)

// succeed migrates the guest without faults.
func (c *chaos) succeed(mode metalv1.MigrationMode) {
	c.t.Helper()
	c.move(guarantees{keepsRunning: mode == live}, func() *host {
		c.t.Log(mode, *c.destination.migrate(c.id, from(c.source, mode), metalv1.MigrationReady).DowntimeMS, "ms of downtime")
		c.destination.finish(c.id)
		return c.destination
	})
}

// A mostly idle guest rarely flushes its TLB, which exposes writes that QEMU fails to track.
func TestRepeatedLiveMigration(t *testing.T) {
	t.Parallel()
	c := newChaos(t)
	for range 12 {
		c.succeed(live)
	}
	c.checkDisk()
}

func TestMigrationOfUEFIGuest(t *testing.T) {
	t.Parallel()
	p := newPair(t)
	spec := p.a.spec(p.address)
	spec.MemoryMiB = 256
	spec.Image = metalv1.ImageSpec{
		Ref: "uefi@1", Architecture: "amd64", Boot: metalv1.BootDisk, Firmware: metalv1.FirmwareUEFI, RootFS: p.images.source("disk.qcow2"),
	}
	p.boot(spec)
	c := &chaos{pair: p, source: p.a, destination: p.b}
	c.succeed(live)
	c.succeed(cold)
	c.succeed(live)
	c.checkDisk()
}

// The VMs share an image that the destination lacks. One of them is paused.
func TestMigrationOfTwoVMsAtOnce(t *testing.T) {
	t.Parallel()
	p := newPair(t)
	p.a.create("paused", p.a.spec(public(2)))
	p.boot(p.a.spec(p.address))
	boot, journal := p.bootID(public(2)), p.journalAfter(0)
	p.a.setPower("paused", metalv1.PowerPaused)
	p.a.waitConverged("paused")
	second := from(p.a, live)
	second.VirtualMachineID = "paused"
	p.b.call(http.StatusAccepted, http.MethodPut, migrationPath("m-2"), second)
	p.b.migrate("m-1", from(p.a, live), metalv1.MigrationReady)
	p.b.waitMigration("m-2", metalv1.MigrationReady)
	p.b.finish("m-1")
	p.b.finish("m-2")
	p.checkOwner(p.b)
	p.checkJournal(journal)
	if v := p.b.waitConverged("paused"); v.Observed.State != metalv1.StatePaused {
		t.Errorf("a paused VM is %s", v.Observed.State)
	}
	p.b.setPower("paused", metalv1.PowerRunning)
	p.b.waitConverged("paused")
	if again := p.bootID(public(2)); again != boot {
		t.Errorf("the paused guest rebooted: boot ID %s, then %s", boot, again)
	}
}

func TestMigrationOfMeshAddresses(t *testing.T) {
	t.Parallel()
	const moving4, moving6, staying4, staying6 = "100.64.1.10", "fd00:f1ee::1:10", "100.64.1.20", "fd00:f1ee::1:20"
	p := newPair(t)
	keyA, keyB := p.a.meshKey(), p.b.meshKey()
	p.a.peerWith(p.b, keyB, "100.64.2.0/24")
	p.b.peerWith(p.a, keyA, moving4+"/32", moving6+"/128", staying4+"/32", staying6+"/128")
	spec, other := p.a.spec(p.address), p.a.spec(public(2))
	spec.Network.MeshIPv4, spec.Network.MeshIPv6 = optionalAddr(moving4), optionalAddr(moving6)
	other.Network.MeshIPv4, other.Network.MeshIPv6 = optionalAddr(staying4), optionalAddr(staying6)
	p.a.create("other", other)
	p.boot(spec)

	p.b.migrate("m", from(p.a, live), metalv1.MigrationReady)
	p.a.peerWith(p.b, keyB, moving4+"/32", moving6+"/128")
	p.b.peerWith(p.a, keyA, staying4+"/32", staying6+"/128")
	p.b.finish("m")
	for caller, callees := range map[string][]string{p.address: {staying4, "[" + staying6 + "]"}, public(2): {moving4, "[" + moving6 + "]"}} {
		for _, callee := range callees {
			p.waitReachable(true, caller, "tcp", callee+":7")
		}
	}
}

// A running guest depends on the CPU features that it booted with, whatever the destination gives new ones.
func TestLiveMigrationToLowerCPUModel(t *testing.T) {
	t.Parallel()
	c := newChaos(t)
	c.b.stop()
	c.b.flags = append(c.b.flags, "--cpu-model", "qemu64")
	c.b.start()
	c.succeed(live)
	c.succeed(live)
}

func TestMigrationToHostWithoutItsDefaultRoute(t *testing.T) {
	t.Parallel()
	c := newChaos(t)
	c.b.stop()
	pathtest.Must(t, c.b.in(exec.Command("ip", "route", "del", "default").Run))
	c.b.start()
	c.move(guarantees{keepsRunning: true}, func() *host {
		m := c.b.migrate(c.id, from(c.a, cold), metalv1.MigrationFailed)
		if len(m.Transfers) > 0 || !strings.Contains(m.Error.Message, "default route") {
			t.Errorf("want a rejection before any transfer: %s", toJSON(m))
		}
		return c.a
	})
}

// The source's record is changed, because all hosts of a test have the same QEMU and CPU.
func TestMigrationToIncompatibleHost(t *testing.T) {
	t.Parallel()
	c := newChaos(t)
	c.a.stop()
	s, err := sqlite.Open(t.Context(), filepath.Join(c.a.base, "metald.db"), sqlite.Options{Kinds: []store.Kind{vm.Records.Kind}})
	pathtest.Must(t, err)
	pathtest.Must(t, s.Update(t.Context(), func(tx store.Tx) error {
		r, err := vm.Get(tx, migratingVM)
		if err != nil {
			return err
		}
		hardware := r.Status.Checkpoint.Hardware
		hardware.MachineType, hardware.CPU.Features = "pc-q35-99.0", hardware.CPU.Features+" zz-future"
		return vm.Records.Update(tx, r)
	}), s.Close())
	c.a.start()
	c.move(guarantees{keepsRunning: true}, func() *host {
		m := c.b.migrate(c.id, from(c.a, live), metalv1.MigrationFailed)
		if len(m.Transfers) > 0 || m.Error.Reason != metalv1.ReasonUnsupportedHardware ||
			!strings.Contains(m.Error.Message, "lacks CPU features zz-future; machine type pc-q35-99.0") {
			t.Errorf("want a rejection before any transfer: %s", toJSON(m))
		}
		return c.a
	})
	c.succeed(cold)
}

// This test is not parallel, because its guest uses a whole CPU.
func TestMigrationOfCloudInitGuest(t *testing.T) {
	r := newRegion(t)
	r.images = newImageServer(t, r.outside, proctest.Tool(t, "debian-guest"))
	p := r.newPair()
	v := &cloudInitVM{host: p.a, id: migratingVM, public: p.address, key: newLoginKey(t)}
	spec := p.a.spec(p.address)
	spec.MemoryMiB, spec.DiskMiB, spec.SSHKeys, spec.UserData = 768, 2048, []string{v.key.line}, stockUserData
	p.a.create(v.id, spec)
	v.waitBooted()
	const identity = "cat /etc/ssh/ssh_host_*.pub /etc/machine-id /sys/class/dmi/id/product_uuid; sha256sum /data"
	const boot = "cat /proc/sys/kernel/random/boot_id"
	before, firstBoot := v.run("head -c 48M /dev/urandom >/data; "+identity), v.run(boot)
	for i, mode := range []metalv1.MigrationMode{live, cold} {
		id, destination := fmt.Sprint("m-", i), []*host{p.b, p.a}[i]
		t.Log(toJSON(destination.migrate(id, from(v.host, mode), metalv1.MigrationReady)))
		destination.finish(id)
		v.host = destination
		v.waitBooted()
		if after, rebooted := v.run(identity), v.run(boot) != firstBoot; after != before || rebooted != (mode == cold) {
			t.Errorf("after a %s migration: rebooted: %t; identity:\n%s\nwas:\n%s", mode, rebooted, after, before)
		}
		old := v.replaceKey(t)
		v.waitConverged(v.id)
		v.checkKeys(old)
	}
}
