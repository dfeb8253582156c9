package atlas_test

import (
	"net/netip"
	"slices"
	"testing"
	"time"
)

func TestFenceCoversDaemonsAtFormerAddress(t *testing.T) {
	withFailover(t, func(t *testing.T, o *outage) {
		h1, second := o.Host("h1"), netip.MustParseAddr("198.51.100.1")
		h1.SetCutFromCeph(true) // so that it gets new keys, but cannot replace its daemons
		h1.SetStorageRoute(second, "")
		<-time.After(90 * time.Second)
		o.freeze("h1")
		o.failedOver("db", "h1")
		if got, want := o.Blocked(), []netip.Addr{h1.Registration.Address, second}; !slices.Equal(got, want) {
			t.Errorf("Ceph blocks %v, want %v", got, want)
		}
		o.recovers()
	})
}

func TestLeaderOnLostHostStepsDown(t *testing.T) {
	withFailover(t, func(t *testing.T, o *outage) {
		o.SetServerAddress(o.Host("h1").Registration.Address)
		o.Host("h1").SetDown(true)
		o.stays("db", "h1", "has heard from the host")
		if o.stepDowns.Load() > 0 {
			t.Error("the leader has stepped down while the guest was running")
		}
		o.kill("h1")
		o.says("db", "the server also uses")
		if o.stepDowns.Load() == 0 {
			t.Error("the leader has not stepped down")
		}
		o.stop()
		o.SetServerAddress(netip.Addr{})
		o.start()
		o.failedOver("db", "h1")
		o.recovers()
	})
}

// No other replica takes over, and the host has a guest whose keys must be checked.
func TestLeaderOnFencedHostLiftsFence(t *testing.T) {
	withFailover(t, func(t *testing.T, o *outage) {
		shared := o.createOn("h1", "shared", inCeph)
		o.isolate("h1")
		o.failedOver("db", "h1")
		o.stop()
		o.SetServerAddress(o.Host("h1").Registration.Address)
		o.start()
		<-time.After(time.Minute)
		if o.stepDowns.Load() == 0 {
			t.Error("the leader has not stepped down")
		}
		o.recovers()
		o.sameVM(o.vm("shared"), shared)
	})
}
