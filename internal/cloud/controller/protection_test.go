package controller

import (
	"net/netip"
	"strconv"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
)

// The API refuses such a scale-down, but the protection may be added after it.
func TestProtectedMachineIsNotRemoved(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(2)
		r.createTenant("prod", 1, 1)
		r.until("prod is active", r.settled("prod", 2))
		worker := r.snapshot("prod").Members("w")[0]
		simulated := r.sim.Machine(netip.MustParseAddr(worker.Spec.ManagementAddress))
		protect := func(protected bool) {
			r.update(func(tx store.Tx) error {
				m, err := cloud.Machines.Get(tx, worker.Name)
				if err != nil {
					return err
				}
				m.Annotations[meta.AnnotationProtected] = strconv.FormatBool(protected)
				return cloud.Machines.Update(tx, m)
			})
		}
		protect(true)
		r.scale("prod", "w", 0)
		<-time.After(10 * time.Minute)
		s := r.snapshot("prod")
		if simulated.Config() == nil || s.Machine(worker.Name).Status.Drain != nil {
			r.Fatal("the protected machine was reset or drained")
		}
		if c := cluster.Condition(s.Tenant.Status.Conditions, cloudv1.ConditionApplied); !strings.Contains(c.Message, meta.AnnotationProtected) {
			r.Errorf("Applied = %+v, want a message that names the annotation", c)
		}
		protect(false)
		r.until("the machine is reset", func() bool { return r.settled("prod", 1)() && simulated.Config() == nil })
	})
}
