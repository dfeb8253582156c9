//go:build integration && soak

//soak:part tenant-faults

package controller

import (
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/talosim"
)

func TestSlowInstallation(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(2)
		r.createTenant("prod", 1, 0)
		r.until("prod is active", r.settled("prod", 1))
		if err := r.simulated(r.unassigned()[0]).Inject(talosim.Fault{Kind: talosim.SlowBoot, Delay: time.Hour}); err != nil {
			r.Fatal(err)
		}
		r.scale("prod", "w", 1)
		r.until("the worker is installing", func() bool {
			m := r.snapshot("prod").At("w-0")
			return m != nil && m.Status.Stage == cloudv1.StageInstalling && !m.Status.Connected
		})
		unreachable := func() meta.Condition {
			return cluster.Condition(r.snapshot("prod").Tenant.Status.Conditions, cloudv1.ConditionMachinesUnreachable)
		}
		<-time.After(15 * time.Minute)
		if c, s := unreachable(), r.snapshot("prod").At("w-0").Status; c.Type != "" || s.Stage != cloudv1.StageInstalling || s.LastError != "" {
			r.Errorf("during the installation: condition %+v, status %+v", c, s)
		}
		<-time.After(6 * time.Minute)
		if c := unreachable(); !strings.Contains(c.Message, "has not returned from its installation") {
			r.Errorf("after the timeout: condition %+v", c)
		}
	})
}
