package controller

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestRestartNeedsWhatTheBootSays(t *testing.T) {
	ready := machineapi.Status{Ready: true}
	for name, c := range map[string]struct {
		restart cloud.Restart
		boot    machineapi.Boot
		told    bool
		want    restartStep
		why     string
	}{
		"the boot is not known":    {cloud.Restart{}, machineapi.Boot{ID: "a", Status: ready}, false, restartBegins, ""},
		"the boot goes on":         {cloud.Restart{BootID: "a"}, machineapi.Boot{ID: "a", Status: ready}, false, restartBegins, ""},
		"it was told":              {cloud.Restart{BootID: "a"}, machineapi.Boot{ID: "a"}, true, restartWaits, "going down"},
		"another boot":             {cloud.Restart{BootID: "a"}, machineapi.Boot{ID: "b", Status: ready}, true, restartDone, ""},
		"another boot, and unmet":  {cloud.Restart{BootID: "a"}, machineapi.Boot{ID: "b", Status: machineapi.Status{Unmet: []string{"etcd"}}}, true, restartWaits, "etcd"},
		"another boot, never told": {cloud.Restart{BootID: "a"}, machineapi.Boot{ID: "b", Status: ready}, false, restartDone, ""},
	} {
		if got, why := dueRestart(c.restart, c.boot, c.told); got != c.want || !strings.Contains(why, c.why) {
			t.Errorf("%s: %d %q, want %d %q", name, got, why, c.want, c.why)
		}
	}
}

func TestRestartIsGivenUpInTheEnd(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		now := time.Now()
		ago := func(d time.Duration) *time.Time { at := now.Add(-d); return &at }
		c := NewRestart(RestartConfig{})
		for name, r := range map[string]struct {
			asked, began, silent *time.Time
			why                  string
		}{
			"asked a moment ago":             {asked: ago(time.Minute), silent: ago(time.Hour)},
			"silent for a moment":            {asked: ago(30 * time.Minute), silent: ago(time.Minute)},
			"silent for long":                {asked: ago(11 * time.Minute), silent: ago(time.Hour), why: "does not answer"},
			"waits for its turn":             {asked: ago(30 * time.Minute)},
			"waits for its turn for long":    {asked: ago(time.Hour), why: "could not begin"},
			"told a moment ago, after long":  {asked: ago(3 * time.Hour), began: ago(time.Minute), silent: ago(time.Minute)},
			"told, and not back after long":  {asked: ago(time.Hour), began: ago(10 * time.Minute), why: "not ready again"},
			"told, and silent ever since it": {asked: ago(time.Hour), began: ago(10 * time.Minute), silent: ago(10 * time.Minute), why: "not ready again"},
		} {
			m := &cloud.Machine{}
			m.Status.Connected, m.Status.DisconnectedAt = r.silent == nil, r.silent
			why := c.gaveUp(m, cloud.Restart{RequestedAt: *r.asked, StartedAt: r.began, Message: "the cause"})
			if (why == "") != (r.why == "") || !strings.Contains(why, r.why) || why != "" && !strings.Contains(why, "the cause") {
				t.Errorf("%s: %q, want %q", name, why, r.why)
			}
		}
	})
}

// restarts runs a restart controller until stop is called.
func (r *rig) restarts() (stop func()) {
	c := NewRestart(RestartConfig{Store: r.store, Credentials: NewCredentials(r.secrets, r.dialer)})
	return runControllers(r.t, reconcile.New(r.store, nil, nil), c.Controller())
}

func (r *rig) askRestart(m *talosim.Machine, id string) {
	r.t.Helper()
	r.update(func(tx store.Tx) error {
		stored, err := cloud.Machines.Get(tx, "m-"+m.Address().String())
		if err != nil {
			return err
		}
		stored.Spec.Restart = &cloud.Restart{ID: id, RequestedAt: time.Now(), BootID: m.State().BootID}
		stored.Status.Ready = true
		return cloud.Machines.Update(tx, stored)
	})
}

// TestRestartIsDoneOnceWhateverIsKilled kills the controller again and again while three machines restart: each has one
// boot more in the end, and never two of them were down at once.
func TestRestartIsDoneOnceWhateverIsKilled(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := newRig(t)
		c := r.declare("prod", r.machines(3), 3)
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
			r.askRestart(m, "once")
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
		for lives := 0; ; lives++ {
			before, _ := pending()
			if before == 0 {
				if lives < 3 {
					t.Errorf("%d controllers were enough", lives)
				}
				break
			}
			stop := r.restarts()
			// It is killed when it has begun with a machine, and the next one when that is done.
			wait.Until(t, "a restart begins or ends", func() (string, bool) {
				n, started := pending()
				if started > 1 {
					t.Errorf("%d control-plane machines restart at once", started)
				}
				return fmt.Sprintf("%d restarts are pending, %d begun", n, started), n < before || lives%2 == 0 && started > 0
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
