package controller

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

// updateSpec changes the tenant's spec.
func (r *env) updateSpec(tenant string, change func(*cloudv1.TenantSpec)) {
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

// updating returns the tenant's Updating condition.
func (r *env) updating(tenant string) meta.Condition {
	for _, c := range r.snapshot(tenant).Tenant.Status.Conditions {
		if c.Type == cloudv1.ConditionUpdating {
			return c
		}
	}
	return meta.Condition{}
}

// untilHalted waits until prod reports a halt that mentions text and has no response.
func (r *env) untilHalted(reason cloudv1.HaltReason, text string) (halt cloudv1.Halt) {
	r.Helper()
	r.until(fmt.Sprintf("prod halts with %s: %s", reason, text), func() bool {
		status := r.snapshot("prod").Tenant.Status
		condition := cluster.Condition(status.Conditions, cloudv1.ConditionHalted)
		for _, halt = range status.Halts {
			if halt.Reason == reason && halt.Response == "" && strings.Contains(halt.Message, text) {
				return strings.Contains(condition.Message, "freehold override prod "+halt.ID)
			}
		}
		return false
	})
	return halt
}

// override does what "freehold override prod HALT" does.
func (r *env) override(halt cloudv1.Halt) {
	r.Helper()
	r.update(func(tx store.Tx) error {
		t, err := cloud.Tenants.Get(tx, "prod")
		if err != nil {
			return err
		}
		if _, err := cloud.OverrideHalt(t, halt.ID, "test"); err != nil {
			return err
		}
		return cloud.Tenants.Update(tx, t)
	})
}

// mostDown samples the machines. The returned function stops it, and returns the largest number that
// were down at once.
func (r *env) mostDown(machines []*talosim.Machine) func() int {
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

func TestRejectedConfigStopsRollout(t *testing.T) {
	inVirtualTime(t, 0, rejectedConfigStopsRollout)
}

func rejectedConfigStopsRollout(r *env) {
	r.register(3)
	r.createTenant("prod", 1, 2)
	r.until("prod is active", r.settled("prod", 3))
	first, second := r.snapshot("prod").Members("w")[0], r.snapshot("prod").Members("w")[1]
	if err := r.simulated(first).Inject(talosim.Fault{Kind: talosim.RefuseConfig, Reason: "no room"}); err != nil {
		r.Fatal(err)
	}
	patch := func(value int) {
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) {
			s.ConfigPatches = []cloudv1.InlinePatch{{Name: "swap", Patch: fmt.Sprintf("machine:\n  sysctls:\n    vm.swappiness: \"%d\"\n", value)}}
		})
	}
	patch(7)
	r.until("the rollout stops and reports the machine and the cause", func() bool {
		c := r.updating("prod")
		return c.Reason == "Stopped" && strings.Contains(c.Message, cluster.Slot(first)) && strings.Contains(c.Message, "no room")
	})
	if hasSysctl(r.simulated(second)) {
		r.Error("the rollout continued past the failure")
	}
	if err := r.simulated(first).Clear(""); err != nil {
		r.Fatal(err)
	}
	r.until("the rollout resumes", func() bool { return r.settled("prod", 3)() && r.upToDate("prod") && r.patched() == 3 })
}
