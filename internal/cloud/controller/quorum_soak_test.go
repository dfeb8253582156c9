//go:build integration && soak

//soak:part tenant-faults

package controller

import (
	"log/slog"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/restart"
)

func TestDisruptionWithSickMember(t *testing.T) {
	// Each operation is requested for a machine, and returns a function that says why it waits.
	operations := map[string]func(*env, *cloud.Machine) func() string{
		"patch": func(r *env, m *cloud.Machine) func() string {
			r.editGroupOf(m, func(s *cloudv1.NodeGroupSpec) {
				s.ConfigPatches = []cloudv1.InlinePatch{{Name: "env", Patch: "machine: {env: {A: b}}"}}
			})
			return func() string { return r.updating("prod").Message }
		},
		"upgrade": func(r *env, m *cloud.Machine) func() string {
			r.editGroupOf(m, func(s *cloudv1.NodeGroupSpec) { s.TalosVersion = "1.12.6" })
			return func() string { return r.updating("prod").Message }
		},
		"restart": func(r *env, m *cloud.Machine) func() string {
			r.editStored(m, func(m *cloud.Machine) { m.Spec.Restart = &cloudv1.Restart{ID: "once", RequestedAt: time.Now()} })
			restarts := &restart.Reconciler{Store: r.store, Access: r.access, Logger: slog.New(slog.DiscardHandler), Timing: cluster.Timing{MachineTimeout: time.Hour}.WithDefaults()}
			return func() string {
				if _, err := restarts.Reconcile(r.Context(), m.Name); err != nil {
					r.Fatal(err)
				}
				return r.snapshot("prod").Machine(m.Name).Spec.Restart.Message
			}
		},
		"removal": func(r *env, m *cloud.Machine) func() string {
			r.editGroupOf(m, func(s *cloudv1.NodeGroupSpec) { s.Count = 0 })
			return func() string {
				return cluster.Condition(r.snapshot("prod").Tenant.Status.Conditions, cloudv1.ConditionApplied).Message
			}
		},
	}
	for name, request := range operations {
		proceeds := func(r *env, m *cloud.Machine, boots int, reason func() string) {
			r.Helper()
			r.until("the machine has rebooted", func() bool { reason(); return r.simulated(m).State().Boots > boots })
		}
		t.Run(name+" waits for the third member", func(t *testing.T) {
			withSickMember(t, 3, func(r *env, healthy, sick *cloud.Machine) {
				boots, reason := r.simulated(healthy).State().Boots, request(r, healthy)
				r.until("the reason names the sick machine", func() bool {
					text := reason()
					return strings.Contains(text, "no quorum without healthy-0") && strings.Contains(text, cluster.Slot(sick))
				})
				r.clear(sick)
				proceeds(r, healthy, boots, reason)
			})
		})
		t.Run(name+" of the sick member", func(t *testing.T) {
			withSickMember(t, 3, func(r *env, _, sick *cloud.Machine) {
				proceeds(r, sick, r.simulated(sick).State().Boots, request(r, sick))
			})
		})
		t.Run(name+" with four of five", func(t *testing.T) {
			withSickMember(t, 5, func(r *env, healthy, _ *cloud.Machine) {
				proceeds(r, healthy, r.simulated(healthy).State().Boots, request(r, healthy))
			})
		})
	}
}
