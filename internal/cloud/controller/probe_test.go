package controller

import (
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

func ready(s cloudv1.MachineStatus) bool {
	return s.Connected && s.Ready && s.Stage == cloudv1.StageReady && s.ConfigUpToDate
}

func TestProbeUnassignedMachine(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := newFixture(t)
		m := r.machines(1)[0]
		r.start()
		s := r.untilMachine(m, "initializing in maintenance", func(s cloudv1.MachineStatus) bool {
			return s.Connected && s.Maintenance && s.Stage == cloudv1.StageInitializing
		})
		if s.Ready || s.ConfigUpToDate || s.Role != "" || s.LastError != "" || cluster.Condition(s.Conditions, meta.ConditionReady).Reason != "Unassigned" {
			t.Errorf("status %+v", s)
		}
		h := s.Hardware
		if h.UUID != m.State().UUID || len(h.Processors) != 1 || h.Processors[0].CoreCount != 4 || len(h.MemoryModules) != 1 ||
			h.MemoryModules[0].SizeMB != 8192 || len(h.BlockDevices) == 0 || h.BlockDevices[0].Size != 64<<30 {
			t.Errorf("hardware %+v", h)
		}
		if !slices.Contains(s.Network.Addresses, m.Address().String()) || s.TalosVersion != "1.12.6" {
			t.Errorf("network %+v, talos %q", s.Network, s.TalosVersion)
		}
	})
}

func TestStatusFollowsMachines(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := newFixture(t)
		c := r.createCluster("prod", r.machines(3), 1)
		r.start()
		r.untilTenant("prod", "forming", func(s cloudv1.TenantStatus) bool {
			return s.Phase == cloudv1.PhaseForming && !s.Available && s.Machines.Total == 3 && s.Machines.Connected == 3
		})
		r.configure(c)
		for _, m := range append(c.cp, c.w...) {
			r.untilMachine(m, "configuring while its secrets are not known", func(s cloudv1.MachineStatus) bool {
				return s.Stage == cloudv1.StageConfiguring && s.Connected && !s.Maintenance
			})
		}
		r.secrets.publish("prod", c.secrets)
		s := r.untilTenant("prod", "active and ready", func(s cloudv1.TenantStatus) bool {
			return s.Phase == cloudv1.PhaseActive && s.Ready && s.Available && s.APIReady && s.ControlPlaneReady
		})
		if s.Machines != (cloudv1.MachineCounts{Total: 3, Healthy: 3, Connected: 3}) || s.KubernetesVersion != "1.35.0" || s.TalosVersion != "1.12.6" {
			t.Errorf("status %+v", s)
		}
		for _, m := range append(c.cp, c.w...) {
			got := r.untilMachine(m, "ready", ready)
			if got.BootID != m.State().BootID || got.Network.Hostname != m.State().Hostname || string(got.Role) != m.State().Role || got.KubernetesVersion != "1.35.0" {
				t.Errorf("%+v; the machine is %+v", got, m.State())
			}
		}

		for _, fault := range []talosim.FaultKind{talosim.NetworkRefuse, talosim.NetworkHang} {
			lost := c.w[0]
			if err := lost.Inject(talosim.Fault{Kind: fault}); err != nil {
				t.Fatal(err)
			}
			r.untilTenant("prod", "forming because a machine is unreachable", func(s cloudv1.TenantStatus) bool {
				return s.Phase == cloudv1.PhaseForming && !s.Ready && s.APIReady && s.ControlPlaneReady && s.Machines.Healthy == 2 &&
					slices.ContainsFunc(s.Conditions, func(c meta.Condition) bool {
						return c.Type == cloudv1.ConditionMachinesUnreachable && c.Status == meta.ConditionTrue && strings.Contains(c.Message, lost.Address().String())
					})
			})
			r.untilMachine(lost, "disconnected, with its last stage", func(s cloudv1.MachineStatus) bool {
				return !s.Connected && !s.Ready && s.Stage == cloudv1.StageReady && s.LastError != "" && s.DisconnectedAt != nil
			})
			if err := lost.Clear(""); err != nil {
				t.Fatal(err)
			}
			r.untilTenant("prod", "active again", func(s cloudv1.TenantStatus) bool {
				return s.Phase == cloudv1.PhaseActive && s.Ready && s.Conditions[0].Status == meta.ConditionFalse
			})
		}

		if err := c.cp[0].Inject(talosim.Fault{Kind: talosim.NetworkRefuse}); err != nil {
			t.Fatal(err)
		}
		r.untilTenant("prod", "without its API", func(s cloudv1.TenantStatus) bool { return !s.Available && !s.APIReady && !s.ControlPlaneReady })
	})
}

func TestNoWritesAtRest(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := newFixture(t)
		machines := r.machines(4)
		c := r.createCluster("prod", machines[:2], 1)
		r.secrets.publish("prod", c.secrets)
		r.start()
		r.configure(c)
		r.untilTenant("prod", "ready", func(s cloudv1.TenantStatus) bool { return s.Ready })
		for _, m := range machines[:2] {
			r.untilMachine(m, "ready", ready)
		}
		for _, m := range machines[2:] {
			r.untilMachine(m, "in maintenance", func(s cloudv1.MachineStatus) bool { return s.Maintenance })
		}
		<-time.After(time.Minute) // Let the last status updates land.
		before, probes := r.revision(), r.secrets.count()
		<-time.After(10 * time.Minute)
		if n := r.secrets.count() - probes; n < 50 {
			t.Errorf("%d probes in ten minutes, want at least 50", n)
		}
		if after := r.revision(); after != before {
			t.Errorf("the store went from revision %d to %d", before, after)
		}
	})
}

func TestReadyMachineIsComparedOnlyAfterAChange(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := newFixture(t)
		c := r.createCluster("prod", r.machines(1), 1)
		r.secrets.publish("prod", c.secrets)
		applier := newFakeApplier(r, 0)
		r.run(reconcile.New(r.store, nil, nil), applier, proberName)
		stopStatus := r.run(reconcile.New(r.store, nil, nil), applier, "status")
		r.configure(c)
		r.untilMachine(c.cp[0], "Ready", func(s cloudv1.MachineStatus) bool {
			return ready(s) && cluster.Condition(s.Conditions, meta.ConditionReady).Status == meta.ConditionTrue
		})

		stopStatus() // It reads the secrets too.
		before := r.secrets.count()
		<-time.After(time.Minute)
		if n := r.secrets.count() - before; n != 0 {
			t.Errorf("the prober read the secrets %d times at rest, want 0", n)
		}

		tenant := r.tenant("prod")
		tenant.Spec.KubernetesVersion = "1.35.1"
		r.update(func(tx store.Tx) error { return cloud.Tenants.Update(tx, tenant) })
		r.run(reconcile.New(r.store, nil, nil), applier, "status")
		r.untilMachine(c.cp[0], "outdated", func(s cloudv1.MachineStatus) bool { return !s.ConfigUpToDate })
	})
}

func TestProbeForeignMachine(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := newFixture(t)
		machines := r.machines(2)
		theirs := r.createCluster("theirs", machines[:1], 1)
		r.configure(theirs)
		r.update(func(tx store.Tx) error {
			m, err := cloud.Machines.Get(tx, "m-"+machines[0].Address().String())
			if err != nil {
				return err
			}
			m.Labels = nil
			return cloud.Machines.Update(tx, m)
		})
		r.start()
		r.untilMachine(machines[0], "reported as unmanaged", func(s cloudv1.MachineStatus) bool {
			return !s.Connected && strings.Contains(s.LastError, "already runs a cluster")
		})
		ours := r.createCluster("ours", machines, 2)
		r.secrets.publish("ours", ours.secrets)
		r.untilMachine(machines[0], "reported as foreign", func(s cloudv1.MachineStatus) bool {
			return !s.Connected && strings.Contains(s.LastError, "another cluster")
		})
		r.untilTenant("ours", "naming it", func(s cloudv1.TenantStatus) bool {
			return len(s.Conditions) == 2 && strings.Contains(s.Conditions[0].Message, machines[0].Address().String())
		})
	})
}

func TestProbeAfterRebootAndReset(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := newFixture(t)
		c := r.createCluster("prod", r.machines(2), 1)
		r.secrets.publish("prod", c.secrets)
		r.start()
		r.configure(c)
		boot := r.untilMachine(c.w[0], "ready", ready).BootID
		if err := r.secured(c, c.w[0]).Reboot(t.Context()); err != nil {
			t.Fatal(err)
		}
		r.untilMachine(c.w[0], "ready after a reboot", func(s cloudv1.MachineStatus) bool { return ready(s) && s.BootID != boot && s.BootID != "" })

		members, err := r.secured(c, c.cp[0]).EtcdMembers(t.Context())
		if err != nil || len(members) != 1 || members[0].Name != c.cp[0].State().Hostname {
			t.Errorf("members %+v, %v", members, err)
		}
		if err := r.secured(c, c.w[0]).Reset(t.Context(), machineapi.ResetOptions{Reboot: true}); err != nil {
			t.Fatal(err)
		}
		r.untilMachine(c.w[0], "in maintenance after a reset", func(s cloudv1.MachineStatus) bool {
			return s.Maintenance && s.Stage == cloudv1.StageInitializing && s.Role == "" && s.BootID == "" && !s.ConfigUpToDate
		})
		r.untilTenant("prod", "forming", func(s cloudv1.TenantStatus) bool { return s.Phase == cloudv1.PhaseForming && s.APIReady })
	})
}

func TestConfigUpToDate(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := newFixture(t)
		c := r.createCluster("prod", r.machines(2), 1)
		r.secrets.publish("prod", c.secrets)
		r.start()
		r.configure(c)
		for _, m := range []*talosim.Machine{c.cp[0], c.w[0]} {
			r.untilMachine(m, "ready", ready)
		}
		r.update(func(tx store.Tx) error {
			g, err := cloud.NodeGroups.Get(tx, "prod/w")
			if err != nil {
				return err
			}
			g.Spec.ConfigPatches = []cloudv1.InlinePatch{{Name: "labels", Patch: "machine:\n  nodeLabels:\n    tier: gold\n"}}
			return cloud.NodeGroups.Update(tx, g)
		})
		r.untilMachine(c.w[0], "ready with another configuration", func(s cloudv1.MachineStatus) bool { return s.Ready && !s.ConfigUpToDate })
		if s := r.machine(c.cp[0]).Status; !s.ConfigUpToDate {
			t.Error("a machine of an unaffected group is reported as outdated")
		}
	})
}

// inUse returns the size of the heap and stacks in bytes.
func inUse() int64 {
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc + m.StackInuse)
}

func TestProberResourceUsage(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		n := 100
		if testing.Short() {
			n = 30
		}
		r := newFixture(t)
		machines := r.machines(n)
		for _, m := range machines {
			wait.Until(t, "maintenance mode", func() (any, bool) { return m.State(), m.State().Stage == "maintenance" })
		}
		goroutines, memory := runtime.NumGoroutine(), inUse()
		r.start()
		for _, m := range machines {
			r.untilMachine(m, "seen", func(s cloudv1.MachineStatus) bool { return s.Maintenance })
		}
		// The simulated side of each connection counts as well.
		took, kib := runtime.NumGoroutine()-goroutines, (inUse()-memory)/int64(n)/1024
		t.Logf("%d machines and their simulation take %d goroutines, and %d KiB each", n, took, kib)
		if took > 64+30*n || kib > 512 {
			t.Error("resource usage exceeds the limit")
		}
		for _, m := range machines[:n/2] {
			if err := m.Inject(talosim.Fault{Kind: talosim.NetworkHang}); err != nil {
				t.Fatal(err)
			}
		}
		for _, m := range machines[:n/2] {
			r.untilMachine(m, "disconnected", func(s cloudv1.MachineStatus) bool { return !s.Connected })
		}
		for _, m := range machines[n/2:] {
			r.untilMachine(m, "still connected", func(s cloudv1.MachineStatus) bool { return s.Connected })
		}
		for _, m := range machines[:n/2] {
			if err := m.Clear(""); err != nil {
				t.Fatal(err)
			}
			r.untilMachine(m, "reconnected", func(s cloudv1.MachineStatus) bool { return s.Connected && s.LastError == "" })
		}
	})
}

// A server that has just started, or has become the leader, needs seconds to decrypt the secrets.
func TestStatusStandsWhileSecretsLoad(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := newFixture(t)
		c := r.createCluster("prod", r.machines(3), 1)
		r.configure(c)
		r.secrets.publish("prod", c.secrets)
		stop := r.run(reconcile.New(r.store, nil, nil), newFakeApplier(r, 0), proberName, "status")
		r.untilTenant("prod", "ready", func(s cloudv1.TenantStatus) bool { return s.Ready })
		if err := c.w[0].Inject(talosim.Fault{Kind: talosim.NetworkRefuse}); err != nil {
			t.Fatal(err)
		}
		r.untilTenant("prod", "missing a machine", func(s cloudv1.TenantStatus) bool { return s.Machines.Healthy == 2 })
		stop()

		r.secrets.publish("prod", nil)
		before := r.revision()
		r.start()
		<-time.After(30 * time.Second)
		if r.revision() != before {
			t.Errorf("the status changed without an observation: %+v", r.tenant("prod").Status)
		}
		r.untilMachine(c.cp[0], "not ready after the grace period", func(s cloudv1.MachineStatus) bool { return !s.Ready })
		r.secrets.publish("prod", c.secrets)
		r.untilMachine(c.cp[0], "ready", ready)
	})
}
