package atlas_test

import (
	"slices"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
)

func (o *outage) setRecordDamaged(name string, damaged bool) {
	o.SetRecordDamaged("ceph/"+metalv1.VMNamespace(o.vm(name).Status.ID), damaged)
}

// resumesOnItsHost repairs all hosts, and checks that the guest of db is still the same.
func (o *outage) resumesOnItsHost(before *atlas.VM) {
	o.t.Helper()
	o.recovers()
	o.sameVM(o.has("db", "old", "old"), before)
}

func TestVMWithDamagedRecordStays(t *testing.T) {
	t.Run("alone", func(t *testing.T) {
		withFailover(t, func(t *testing.T, o *outage) {
			before := o.vm("db")
			o.freeze("h1")
			o.setRecordDamaged("db", true)
			o.stays("db", "h1", "is damaged")
			o.fencing.take()
			<-time.After(25 * time.Second)
			calls := o.fencing.take()
			if reads := slices.DeleteFunc(calls, func(call string) bool { return call != "Record" }); len(reads) > 1 {
				t.Errorf("the record was read %d times", len(reads))
			}
			if len(o.Blocked()) > 0 {
				t.Error("the host was fenced")
			}
			o.resumesOnItsHost(before)
		})
	})
	t.Run("while another fails over", func(t *testing.T) {
		withFailover(t, func(_ *testing.T, o *outage) {
			before := o.vm("db")
			o.createOn("h1", "web", failsOver)
			o.freeze("h1")
			o.setRecordDamaged("db", true)
			o.failedOver("web", "h1")
			o.stays("db", "h1", "is damaged")
			o.resumesOnItsHost(before)
		})
	})
	t.Run("damaged just before the eviction", func(t *testing.T) {
		withFailover(t, func(_ *testing.T, o *outage) {
			before := o.vm("db")
			resume := o.failOverUntil("Block")
			o.setRecordDamaged("db", true)
			resume()
			o.stays("db", "h1", "is damaged")
			o.resumesOnItsHost(before)
		})
	})
	t.Run("until it is repaired", func(t *testing.T) {
		withFailover(t, func(_ *testing.T, o *outage) {
			o.kill("h1")
			o.setRecordDamaged("db", true)
			o.stays("db", "h1", "is damaged")
			o.setRecordDamaged("db", false)
			o.failedOver("db", "h1")
			o.has("db", "old", "old")
			o.recovers()
		})
	})
}

func TestDamagedRecordDuringMigration(t *testing.T) {
	lose := func(o *outage, host string) {
		o.MigrationTime = 5 * time.Second
		o.startMigration("db", "h2")
		o.lockedOn("h2")
		o.freeze(host)
		o.setRecordDamaged("db", true)
	}
	t.Run("the source keeps its copy", func(t *testing.T) {
		withFailover(t, func(_ *testing.T, o *outage) {
			lose(o, "h1")
			o.stays("db", "h1", "is damaged")
			o.recovers()
			o.has("db", "old", "old")
		})
	})
	t.Run("the destination is fenced anyway", func(t *testing.T) {
		withFailover(t, func(_ *testing.T, o *outage) {
			lose(o, "h2")
			o.failedOver("db", "h2")
			o.recovers()
			o.has("db", "old", "old")
		})
	})
}

func TestVMWithDamagedRecordCanBeDeletedWithItsHost(t *testing.T) {
	withFailover(t, func(_ *testing.T, o *outage) {
		o.kill("h1")
		o.setRecordDamaged("db", true)
		o.removeHost("h1")
		o.stays("db", "h1", "is damaged")
		o.delete("db")
		o.gone("db")
		o.volumeIs("Detached h2 True")
	})
}

func TestFailoverDuringUpgrade(t *testing.T) {
	for _, upgraded := range []string{"h2", "h3"} {
		t.Run(upgraded, func(t *testing.T) {
			withFailover(t, func(t *testing.T, o *outage) {
				o.Host("h1").SetRecordFormat(1)
				o.kill("h1")
				o.stays("db", "h1", "has format 1")
				o.Host(upgraded).SetRecordFormat(1)
				vm := o.until("db", "has left", func(vm *atlas.VM) bool { return vm.Status.Host != "h1" })
				if vm.Status.Host != upgraded {
					t.Errorf("the VM was given to %s, which cannot read its record", vm.Status.Host)
				}
				o.has("db", "old", "old")
				o.recovers()
			})
		})
	}
}

func TestVMThatEveryHostRefusesSaysWhy(t *testing.T) {
	withFailover(t, func(_ *testing.T, o *outage) {
		o.kill("h1")
		o.reach("recover", o.inject("/recover", atlastest.LoseRequest, "h2"))
		o.setRecordDamaged("db", true)
		o.Host("h2").Intercept(nil)
		o.says("db", "cannot read the record")
		o.setRecordDamaged("db", false)
		o.has("db", "old", "old")
	})
}
