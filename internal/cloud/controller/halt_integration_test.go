//go:build integration

package controller

import (
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

// retryUpdates does what "freehold retry prod" does for failed updates.
func (r *env) retryUpdates() {
	r.Helper()
	r.update(func(tx store.Tx) error {
		t, err := cloud.Tenants.Get(tx, "prod")
		if err != nil || !cloud.RetryHalts(t, "test") {
			return err
		}
		return cloud.Tenants.Update(tx, t)
	})
}

func (r *env) setTalosVersion(version string) {
	r.Helper()
	r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.TalosVersion = version })
}

// boots returns how often the machines have booted in total.
func (r *env) boots(machines ...*cloud.Machine) (n int) {
	for _, m := range machines {
		n += r.simulated(m).State().Boots
	}
	return n
}

// checkNoBoot fails the test if one of the machines boots within d.
func (r *env) checkNoBoot(d time.Duration, machines ...*cloud.Machine) {
	r.Helper()
	before := r.boots(machines...)
	<-time.After(d)
	if n := r.boots(machines...) - before; n > 0 {
		r.Fatalf("machines booted %d times during a halt: %s", n, r)
	}
}

func TestFailedUpgradeWaitsForRetry(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		workers := r.activeProd(1, 2, 0).Members("w")
		r.simulated(workers[0]).Inject(talosim.Fault{Kind: talosim.FailUpgrade, Reason: "no space left on device"})
		r.editGroupOf(workers[0], func(s *cloudv1.NodeGroupSpec) { s.TalosVersion = "1.12.7" })
		halt := r.untilHalted(cloudv1.HaltUpdateFailed, "no space left on device")
		if !strings.Contains(halt.Message, "freehold retry prod") {
			r.Errorf("the halt names no remedy: %s", halt.Message)
		}
		r.crash()
		r.checkNoBoot(time.Minute, workers...)

		r.clear(workers[0])
		r.retryUpdates()
		r.until("the workers are upgraded", func() bool {
			return r.simulated(workers[1]).State().TalosVersion == "v1.12.7" && r.settled("prod", 3)()
		})
	})
}
