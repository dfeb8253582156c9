package atlas_test

import (
	"fmt"
	"net/http"
	"net/netip"
	"strings"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas/atlastest"
)

var newAddress = netip.MustParseAddr("198.51.100.1")

// withLockedDisks runs test with the VM db on h1, which holds the locks of its boot disk and of the volume data.
// It lacks spec.failover.
func withLockedDisks(t *testing.T, test func(*testing.T, *outage)) {
	t.Helper()
	inHistory(t, func(t *testing.T, h *history) {
		o := newOutage(h)
		o.addShared("data")
		o.create("db", inCeph, withData)
		// A simulated guest writes to its volumes only once it has been cut off.
		for _, cut := range []bool{true, false} {
			o.Host("h1").SetCutFromCeph(cut)
			o.writes("db")
		}
		test(t, o)
	})
}

// resumesOn waits until db writes to both of its disks on a host, and no trace of the outage is left.
func (o *outage) resumesOn(host string) {
	o.t.Helper()
	o.recovers()
	o.eventually("db writes to its volume", func() []string {
		path := "ceph/" + metalv1.VolumeNamespace(o.volume().Status.ID)
		o.Host(host).SetCutFromCeph(true)
		before := o.Records(path)
		o.Host(host).SetCutFromCeph(false)
		if o.Records(path) == before {
			return []string{fmt.Sprintf("db has the status %+v", o.vm("db").Status)}
		}
		return nil
	})
	if got := o.vm("db").Status.Host; got != host {
		o.t.Errorf("db is on %s, want %s", got, host)
	}
}

func TestRenumberedHostRegainsItsDisks(t *testing.T) {
	for name, renumber := range map[string]func(*outage){
		"while the guest runs": func(o *outage) { o.Host("h1").Renumber(newAddress) },
		"while the host is off": func(o *outage) {
			o.kill("h1")
			o.Host("h1").Renumber(newAddress)
		},
		"while the server is down": func(o *outage) {
			o.stop()
			o.Host("h1").Renumber(newAddress)
			<-time.After(5 * time.Minute)
			o.start()
		},
		"while the pool is full": func(o *outage) {
			o.SetCephFaults(atlastest.CephFaults{Full: true})
			o.Host("h1").Renumber(newAddress)
			<-time.After(5 * time.Minute)
		},
		"while the host is removed": func(o *outage) {
			o.removeHost("h1")
			o.Host("h1").Renumber(newAddress)
			<-time.After(5 * time.Minute)
			o.Rejoin("h1")
		},
		"while the host is fenced": func(o *outage) {
			o.createOn("h1", "web", failsOver)
			o.kill("h1")
			o.failedOver("web", "h1")
			o.Host("h1").Renumber(newAddress)
		},
		"twice": func(o *outage) {
			o.Host("h1").SetCutFromCeph(true)
			o.Host("h1").Renumber(newAddress)
			<-time.After(90 * time.Second)
			o.Host("h1").Renumber(newAddress.Next())
		},
		"in exchange with another host": func(o *outage) {
			o.createOn("h2", "web", inCeph)
			h1, h2 := o.Host("h1"), o.Host("h2")
			h1.Renumber(h2.Registration.Address)
			h2.Renumber(h1.Registration.Address)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withLockedDisks(t, func(_ *testing.T, o *outage) {
				renumber(o)
				o.resumesOn("h1")
				o.rests()
			})
		})
	}
}

func TestRenumberingCausesNoFailover(t *testing.T) {
	withFailover(t, func(_ *testing.T, o *outage) {
		before := o.vm("db")
		o.Host("h1").Renumber(newAddress)
		o.recovers()
		o.neverFenced(before)
	})
}

func withoutKeyList(req *http.Request) atlastest.Fault {
	if strings.HasSuffix(req.URL.Path, "/keys") {
		return atlastest.LoseRequest
	}
	return atlastest.NoFault
}

// The simulator fails the test if the server breaks the lock of a working daemon.
func TestLockOfNextHostAtFormerAddressIsKept(t *testing.T) {
	withLockedDisks(t, func(_ *testing.T, o *outage) {
		h1 := o.Host("h1")
		h1.Intercept(withoutKeyList) // so that it keeps its users after the VM has left
		o.migrate("db", "h2")
		h1.Renumber(newAddress)
		o.Host("h2").Renumber(h1.Registration.Address)
		<-time.After(3 * time.Minute)
		o.resumesOn("h2")
	})
}

func TestRenumberingDuringMigration(t *testing.T) {
	for name, renumber := range map[string]func(source, destination *atlastest.Host){
		"source":      func(source, _ *atlastest.Host) { source.Renumber(newAddress) },
		"destination": func(_, destination *atlastest.Host) { destination.Renumber(newAddress) },
		"the destination gets the address of the source": func(source, destination *atlastest.Host) {
			source.Renumber(newAddress)
			destination.Renumber(source.Registration.Address)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withLockedDisks(t, func(_ *testing.T, o *outage) {
				o.MigrationTime = 30 * time.Second
				o.startMigration("db", "h2")
				<-time.After(10 * time.Second)
				renumber(o.Host("h1"), o.Host("h2"))
				o.resumesOn("h2")
			})
		})
	}
}

func TestDeleteVMOfRenumberedHost(t *testing.T) {
	withLockedDisks(t, func(_ *testing.T, o *outage) {
		o.kill("h1")
		o.Host("h1").Renumber(newAddress)
		o.delete("db")
		o.recovers()
		o.createOn("h2", "db", inCeph, withData)
		o.resumesOn("h2")
	})
}

func TestDeleteVMOfRenumberedHostInFullPool(t *testing.T) {
	withLockedDisks(t, func(_ *testing.T, o *outage) {
		o.kill("h1")
		o.Host("h1").Renumber(newAddress)
		o.SetCephFaults(atlastest.CephFaults{Full: true})
		o.poolIs("ceph", "is full")
		o.delete("db")
		o.repair("h1")
		o.says("db", "the disk's data is freed")
		o.recovers()
	})
}

// The host gets no new key for a VM that was deleted while it was removed, so that disk stays open from the former address.
func TestUnknownVMDoesNotKeepOtherDisksLocked(t *testing.T) {
	withLockedDisks(t, func(_ *testing.T, o *outage) {
		o.createOn("h1", "web", inCeph)
		o.removeHost("h1")
		o.Host("h1").Renumber(newAddress)
		<-time.After(2 * time.Minute)
		o.delete("web")
		<-time.After(5 * time.Minute)
		o.repair("h1")
		o.Rejoin("h1")
		o.eventually("db writes", func() []string {
			if o.writes("db") {
				return nil
			}
			return []string{fmt.Sprintf("db has the status %+v", o.vm("db").Status)}
		})
	})
}
