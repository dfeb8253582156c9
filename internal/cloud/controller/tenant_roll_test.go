package controller

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

// declare changes the tenant's spec.
func (r *region) declare(tenant string, change func(*cloud.TenantSpec)) {
	r.Helper()
	r.update(func(tx store.Tx) error {
		t, err := cloud.Tenants.Get(tx, tenant)
		if err != nil {
			return err
		}
		change(&t.Spec)
		return cloud.Tenants.Update(tx, t)
	})
}

// updating answers the condition of that name.
func (r *region) updating(tenant string) cloud.Condition {
	for _, c := range r.look(tenant).tenant.Status.Conditions {
		if c.Type == cloud.ConditionUpdating {
			return c
		}
	}
	return cloud.Condition{}
}

// mostDown counts, until it is asked, how many of the machines were not running at one time.
func (r *region) mostDown(machines []*talosim.Machine) func() int {
	var most atomic.Int64
	ctx, stop := context.WithCancel(r.Context())
	var watching sync.WaitGroup
	watching.Go(func() {
		for ctx.Err() == nil {
			down := int64(0)
			for _, m := range machines {
				if m.State().Stage != "running" {
					down++
				}
			}
			most.Store(max(most.Load(), down))
			select {
			case <-ctx.Done():
			case <-time.After(r.sampleInterval):
			}
		}
	})
	return func() int {
		stop()
		watching.Wait()
		return int(most.Load())
	}
}

func TestUpgradeGoesOnWhenThePlaneIsKilled(t *testing.T) {
	inVirtualTime(t, 0, upgradeGoesOnWhenThePlaneIsKilled)
}

func upgradeGoesOnWhenThePlaneIsKilled(r *region) {
	r.register(4)
	r.createTenantAt("prod", "1.12.5", "1.34.0", 3, 1)
	r.until("prod is active", r.settled("prod", 4))
	var controlPlane []*talosim.Machine
	for _, m := range r.look("prod").members("cp") {
		controlPlane = append(controlPlane, r.simulated(m))
	}
	most := r.mostDown(controlPlane)
	r.declare("prod", func(s *cloud.TenantSpec) { s.TalosVersion, s.KubernetesVersion = "1.12.6", "1.35.0" })
	r.until("the first machine is told", func() bool {
		w := r.look("prod")
		return len(w.record.Steps) == 1 && w.machine(w.record.Steps[0].Machine).Status.Stage == cloud.StageUpdating
	})
	r.crash()
	r.until("every machine has the new versions", func() bool {
		s := r.look("prod").tenant.Status
		return s.TalosVersion == "1.12.6" && s.KubernetesVersion == "1.35.0" && r.settled("prod", 4)() && r.upToDate("prod")
	})
	if n := most(); n > 1 {
		r.Errorf("%d control-plane machines were down at one time", n)
	}
	if c := r.updating("prod"); c.Status != cloud.ConditionFalse || len(r.look("prod").record.Steps) > 0 {
		r.Errorf("the upgrade is over, and the condition says %+v", c)
	}
}

func TestMachineThatRefusesStopsTheChangeAndIsNamed(t *testing.T) {
	inVirtualTime(t, 0, machineThatRefusesStopsTheChangeAndIsNamed)
}

func machineThatRefusesStopsTheChangeAndIsNamed(r *region) {
	r.register(3)
	r.createTenant("prod", 1, 2)
	r.until("prod is active", r.settled("prod", 3))
	first, second := r.look("prod").members("w")[0], r.look("prod").members("w")[1]
	if err := r.simulated(first).Inject(talosim.Fault{Kind: talosim.RefuseConfig, Reason: "no room"}); err != nil {
		r.Fatal(err)
	}
	patch := func(value int) {
		r.declare("prod", func(s *cloud.TenantSpec) {
			s.ConfigPatches = []cloud.InlinePatch{{Name: "swap", Patch: fmt.Sprintf("machine:\n  sysctls:\n    vm.swappiness: \"%d\"\n", value)}}
		})
	}
	patch(7)
	r.until("it is stopped, with the machine and why", func() bool {
		c := r.updating("prod")
		return c.Reason == reasonStopped && strings.Contains(c.Message, first.Name) && strings.Contains(c.Message, "no room")
	})
	if hasSysctl(r.simulated(second)) {
		r.Error("the next machine was changed all the same")
	}
	if err := r.simulated(first).Clear(""); err != nil {
		r.Fatal(err)
	}
	r.until("it goes on by itself", func() bool { return r.settled("prod", 3)() && r.upToDate("prod") && r.patched() == 3 })
}

// A deleted machine waits for the removal ahead of it, which waits for that machine's upgrade.
func TestMachineDeletedDuringItsUpgradeDoesNotBlockRemovals(t *testing.T) {
	inVirtualTime(t, 0, func(r *region) {
		r.register(5)
		r.createTenantAt("prod", "1.12.5", "1.35.0", 3, 0)
		r.until("prod is active", r.settled("prod", 3))
		r.declare("prod", func(s *cloud.TenantSpec) { s.TalosVersion = "1.12.6" })
		machines := r.look("prod").machines
		r.until("cp-2 is upgrading", func() bool { return r.look("prod").record.StepOf(machines[2].Name) != nil })
		r.delete(cloud.Machines.Kind.Name, machines[1].Name)
		r.delete(cloud.Machines.Kind.Name, machines[2].Name)
		r.until("both are replaced", func() bool { return r.settled("prod", 3)() && r.look("prod").machine(machines[2].Name) == nil })
		for _, m := range r.sim.Machines() {
			if s := m.State(); s.QuorumLosses > 0 {
				r.Errorf("etcd lost its quorum: %+v", s)
			}
		}
	})
}
