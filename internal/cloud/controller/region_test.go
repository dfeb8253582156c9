package controller

import (
	"context"
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/uuid"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

// region is the Cloud controllers with simulated machines. A scenario takes a region, and so runs
// both in virtual time and with real OpenTofu.
type region struct {
	*testing.T
	store   store.Store
	sim     *talosim.Sim
	members Members
	// crash stops the tenant controller in the middle of its work and starts a new one.
	crash func()
	// timeout bounds a wait. sampleInterval is short enough to observe every stage of a machine.
	timeout, sampleInterval time.Duration
}

// inVirtualTime runs a scenario in a synctest bubble, with a fake applier.
// maxApplies limits concurrent applies; 0 means no limit.
func inVirtualTime(t *testing.T, maxApplies int, scenario func(*region)) {
	bubble.Test(t, func(t *testing.T) {
		rig := newRig(t)
		rig.start()
		applier := newFakeApplier(rig, maxApplies)
		start := func() (stop func()) {
			applier.mu.Lock()
			defer applier.mu.Unlock()
			applier.manager = reconcile.New(rig.store, nil, nil)
			return runControllers(t, applier.manager, NewTenant(TenantConfig{
				Store: rig.store, Applier: applier, Modules: provider.Default(), Credentials: NewCredentials(applier, rig.dialer),
				SettleControlPlane: 5 * time.Second, // Virtual time is free, but the polling in it is not.
			}).Controller())
		}
		stop := start()
		scenario(&region{
			T: t, store: rig.store, sim: rig.sim, members: talosMembers{applier, rig.dialer},
			crash:   func() { stop(); stop = start() },
			timeout: virtualTimeout, sampleInterval: 100 * time.Millisecond,
		})
	})
}

func (r *region) update(f func(store.Tx) error) {
	r.Helper()
	if err := r.store.Update(r.Context(), f); err != nil {
		r.Fatal(err)
	}
}

// register adds n simulated machines and registers them as unassigned.
func (r *region) register(n int) []netip.Addr {
	r.Helper()
	addrs, err := talosim.FreeAddresses(n)
	if err != nil {
		r.Fatal(err)
	}
	for _, a := range addrs {
		if _, err := r.sim.Add(talosim.MachineSpec{Address: a}); err != nil {
			r.Fatal(err)
		}
	}
	r.update(func(tx store.Tx) error {
		for _, a := range addrs {
			m := &cloud.Machine{Spec: cloud.MachineSpec{ManagementAddress: a.String()}}
			m.Name = uuid.NewString()
			parsed, _ := cloud.ParseMachineAddress(a.String())
			if err := tx.Claim(cloud.ClaimMachineAddress, parsed.String(), m.Name); err != nil {
				return err
			}
			if err := cloud.Machines.Create(tx, m); err != nil {
				return err
			}
		}
		return nil
	})
	return addrs
}

func (r *region) createTenant(name string, controlPlanes, workers int) {
	r.Helper()
	r.createTenantAt(name, "1.12.6", "1.35.0", controlPlanes, workers)
}

func (r *region) createTenantAt(name, talosVersion, kubernetesVersion string, controlPlanes, workers int) {
	r.Helper()
	r.update(func(tx store.Tx) error {
		t := &cloud.Tenant{Spec: cloud.TenantSpec{KubernetesVersion: kubernetesVersion, TalosVersion: talosVersion}}
		t.Name, t.Finalizers = name, []string{cloud.FinalizerMachines, cloud.FinalizerSecrets}
		if err := cloud.Tenants.Create(tx, t); err != nil {
			return err
		}
		if err := createGroup(tx, name, "cp", cloud.RoleControlPlane, controlPlanes, nil); err != nil {
			return err
		}
		return createGroup(tx, name, "w", cloud.RoleWorker, workers, nil)
	})
}

func createGroup(tx store.Tx, tenant, name string, role cloud.Role, count int, config json.RawMessage) error {
	g := &cloud.NodeGroup{Spec: cloud.NodeGroupSpec{Count: count, ProviderClass: "metal", ProviderConfig: config}}
	g.Name, g.Finalizers = cloud.SubName(tenant, name), cloud.NodeGroupFinalizers
	g.Labels = map[string]string{cloud.LabelTenant: tenant, cloud.LabelRole: string(role)}
	return cloud.NodeGroups.Create(tx, g)
}

func (r *region) scale(tenant, group string, count int) {
	r.Helper()
	r.update(func(tx store.Tx) error {
		g, err := cloud.NodeGroups.Get(tx, cloud.SubName(tenant, group))
		if err != nil {
			return err
		}
		g.Spec.Count = count
		return cloud.NodeGroups.Update(tx, g)
	})
}

func (r *region) delete(kind, name string) {
	r.Helper()
	r.update(func(tx store.Tx) error {
		_, err := tx.Delete(kind, name, 0)
		return err
	})
}

// look answers the world of a tenant; nil without one.
func (r *region) look(tenant string) *world {
	r.Helper()
	var w *world
	err := r.store.View(r.Context(), func(tx store.Reader) (err error) {
		w, err = readWorld(tx, tenant)
		return err
	})
	if err != nil {
		return nil
	}
	return w
}

func (r *region) unassigned() []*cloud.Machine {
	r.Helper()
	var out []*cloud.Machine
	err := r.store.View(r.Context(), func(tx store.Reader) (err error) {
		out, _, err = cloud.Machines.List(tx, store.Query{Index: "tenant", Value: ""})
		return err
	})
	if err != nil {
		r.Fatal(err)
	}
	return out
}

func (r *region) until(what string, ok func() bool) {
	r.Helper()
	wait.Within(r, r.timeout, what, func() (fmt.Stringer, bool) { return r, ok() })
}

// String describes every tenant and machine.
func (r *region) String() string {
	var out strings.Builder
	var tenants []*cloud.Tenant
	_ = r.store.View(context.Background(), func(tx store.Reader) (err error) {
		tenants, _, err = cloud.Tenants.List(tx, store.Query{})
		return err
	})
	for _, t := range tenants {
		w := r.look(t.Name)
		if w == nil {
			continue
		}
		status, _ := json.Marshal(t.Status)
		record, _ := json.Marshal(w.record)
		fmt.Fprintf(&out, "\ntenant %s: %s\n record %s", t.Name, status, record)
		for _, m := range w.machines {
			s, _ := json.Marshal(m.Status)
			fmt.Fprintf(&out, "\n  %s %s %v %s", slotOf(m), m.Spec.ManagementAddress, m.Finalizers, s)
		}
	}
	for _, m := range r.unassigned() {
		s, _ := json.Marshal(m.Status)
		fmt.Fprintf(&out, "\nunassigned %s %s", m.Spec.ManagementAddress, s)
	}
	return out.String()
}

// settled: the tenant is active and its last apply made what is declared.
func (r *region) settled(tenant string, machines int) func() bool {
	return func() bool {
		w := r.look(tenant)
		return w != nil && w.tenant.Status.Phase == cloud.PhaseActive && w.tenant.Status.Ready && w.applied() &&
			len(w.machines) == machines && len(w.record.Removing) == 0 && w.record.Run == nil
	}
}

func (w *world) applied() bool {
	return slices.ContainsFunc(w.tenant.Status.Conditions, func(c cloud.Condition) bool {
		return c.Type == cloud.ConditionApplied && c.Status == cloud.ConditionTrue
	})
}

// idle: every simulated machine is back in maintenance mode, with nothing of a cluster on it.
func (r *region) idle() bool {
	for _, m := range r.sim.Machines() {
		if m.Config() != nil || m.State().Stage != "maintenance" {
			return false
		}
	}
	return true
}
