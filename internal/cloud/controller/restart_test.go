package controller

import (
	"fmt"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

// restarts runs a restart controller until stop is called.
func (r *fixture) restarts() (stop func()) {
	return r.run(reconcile.New(r.store, nil, nil), newFakeApplier(r, 0), "restart")
}

func (r *fixture) requestRestart(m *talosim.Machine, id string) {
	r.t.Helper()
	r.update(func(tx store.Tx) error {
		stored, err := cloud.Machines.Get(tx, "m-"+m.Address().String())
		if err != nil {
			return err
		}
		stored.Spec.Restart = &cloudv1.Restart{ID: id, RequestedAt: time.Now(), BootID: m.State().BootID}
		stored.Status.Ready = true
		return cloud.Machines.Update(tx, stored)
	})
}

// The controller is killed repeatedly while three machines restart. Each must reboot exactly once,
// and never together with another.
func TestRestartSurvivesCrashes(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := newFixture(t)
		c := r.createCluster("prod", r.machines(3), 3)
		r.secrets.publish("prod", c.secrets)
		r.configure(c)
		boots := map[*talosim.Machine]int{}
		for _, m := range c.cp {
			wait.Until(t, "the machine is running", func() (any, bool) {
				st := m.State()
				return st, st.Ready && st.Stage == "running"
			})
			boots[m] = m.State().Boots
		}
		for _, m := range c.cp {
			r.requestRestart(m, "once")
		}
		pending := func() (n, started int) {
			for _, m := range c.cp {
				if s := r.machine(m).Spec.Restart; s.Pending() {
					n++
					if s.StartedAt != nil {
						started++
					}
				}
			}
			return n, started
		}
		for crashes := 0; ; crashes++ {
			before, _ := pending()
			if before == 0 {
				if crashes < 3 {
					t.Errorf("the controller was killed only %d times, want at least 3", crashes)
				}
				break
			}
			stop := r.restarts()
			// Alternate between killing it after a restart begins and after one ends.
			wait.Until(t, "a restart begins or ends", func() (string, bool) {
				n, started := pending()
				if started > 1 {
					t.Errorf("%d control-plane machines restart at once", started)
				}
				return fmt.Sprintf("%d restarts are pending, %d begun", n, started), n < before || crashes%2 == 0 && started > 0
			})
			stop()
		}
		for m, n := range boots {
			if st := m.State(); st.Boots != n+1 || !st.Ready {
				t.Errorf("%s has booted %d times for one restart, and is %s", m.Address(), st.Boots-n, st.Stage)
			}
		}
	})
}
