package controller

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"
	"time"
	"uuid"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

// env is the Cloud controllers with simulated machines. A scenario takes an env, and so runs
// both in virtual time and with real OpenTofu.
type env struct {
	*testing.T
	store  store.Store
	sim    *talosim.Sim
	access *access.Cache
	// applier is set only in virtual time.
	applier Applier
	// blobs is the blob store. It is set only in virtual time.
	blobs *hookedBlobs
	// crash stops the tenant and drain controllers in the middle of their work and starts new ones.
	crash func()
	// whileStopped is like crash, but calls f in between. It is set only in virtual time.
	whileStopped func(f func())
	// whileServerDown is like whileStopped, but also stops the prober, and so closes its connections.
	whileServerDown func(f func())
	// timeout bounds a wait. sampleInterval is short enough to observe every stage of a machine.
	timeout, sampleInterval time.Duration
}

// hookedBlobs is a blob store that calls beforeGet, if it is set.
type hookedBlobs struct {
	blob.Store
	beforeGet atomic.Pointer[func()]
}

func (b *hookedBlobs) Get(ctx context.Context, key string) (io.ReadCloser, error) {
	if hook := b.beforeGet.Load(); hook != nil {
		(*hook)()
	}
	return b.Store.Get(ctx, key)
}

// inVirtualTime runs a scenario in a synctest bubble, with a fake applier.
// maxApplies limits concurrent applies; 0 means no limit. more names further controllers to run.
func inVirtualTime(t *testing.T, maxApplies int, scenario func(*env), more ...string) {
	bubble.Test(t, func(t *testing.T) {
		fixture := newFixture(t)
		blobs := &hookedBlobs{Store: fixture.archive.Blobs}
		fixture.archive.Blobs = blobs
		observe := func() (stop func()) {
			return fixture.run(reconcile.New(fixture.store, nil, nil), newFakeApplier(fixture, 0), proberName, "status")
		}
		stopObserving := observe()
		applier := newFakeApplier(fixture, maxApplies)
		start := func() (stop func()) {
			applier.mu.Lock()
			defer applier.mu.Unlock()
			applier.manager = reconcile.New(fixture.store, nil, nil)
			return fixture.run(applier.manager, applier, append([]string{TenantName, "pool", "drain"}, more...)...)
		}
		stop := start()
		scenario(&env{
			T: t, store: fixture.store, sim: fixture.sim, access: access.NewCache(applier, fixture.dialer),
			applier: applier,
			blobs:   blobs,
			crash:   func() { stop(); stop = start() },
			whileStopped: func(f func()) {
				stop()
				f()
				stop = start()
			},
			whileServerDown: func(f func()) {
				stop()
				stopObserving()
				f()
				stopObserving = observe()
				stop = start()
			},
			timeout: virtualTimeout, sampleInterval: 100 * time.Millisecond,
		})
	})
}

func (r *env) update(f func(store.Tx) error) {
	r.Helper()
	if err := r.store.Update(r.Context(), f); err != nil {
		r.Fatal(err)
	}
}

// register adds n simulated machines and registers them as unassigned.
func (r *env) register(n int) []netip.Addr {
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
			m := &cloud.Machine{Spec: cloudv1.MachineSpec{ManagementAddress: a.String()}}
			m.Name = uuid.New().String()
			parsed, _ := cloudv1.ParseMachineAddress(a.String())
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

func (r *env) createTenant(name string, controlPlanes, workers int) {
	r.Helper()
	r.createTenantAt(name, "1.12.6", "1.35.0", controlPlanes, workers)
}

func (r *env) createTenantAt(name, talosVersion, kubernetesVersion string, controlPlanes, workers int) {
	r.Helper()
	r.update(func(tx store.Tx) error {
		t := &cloud.Tenant{Spec: cloudv1.TenantSpec{KubernetesVersion: kubernetesVersion, TalosVersion: talosVersion}}
		t.Name, t.Finalizers = name, []string{cloudv1.FinalizerMachines, cloudv1.FinalizerSecrets}
		if err := cloud.Tenants.Create(tx, t); err != nil {
			return err
		}
		if err := createGroup(tx, name, "cp", cloudv1.RoleControlPlane, controlPlanes, nil); err != nil {
			return err
		}
		return createGroup(tx, name, "w", cloudv1.RoleWorker, workers, nil)
	})
}

func createGroup(tx store.Tx, tenant, name string, role cloudv1.Role, count int, config json.RawMessage) error {
	g := &cloud.NodeGroup{Spec: cloudv1.NodeGroupSpec{Count: count, ProviderClass: "metal", ProviderConfig: config}}
	g.Name, g.Finalizers = cloud.SubName(tenant, name), cloud.NodeGroupFinalizers
	g.Labels = map[string]string{cloudv1.LabelTenant: tenant, cloudv1.LabelRole: string(role)}
	return cloud.NodeGroups.Create(tx, g)
}

func (r *env) scale(tenant, group string, count int) {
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

func (r *env) delete(kind, name string) {
	r.Helper()
	r.update(func(tx store.Tx) error {
		_, err := tx.Delete(kind, name, 0)
		return err
	})
}

// snapshot returns nil if the tenant does not exist.
func (r *env) snapshot(tenant string) *cluster.Snapshot {
	r.Helper()
	w, err := cluster.Load(r.Context(), r.store, tenant)
	if err != nil {
		return nil
	}
	return w
}

func (r *env) unassigned() []*cloud.Machine {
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

func (r *env) until(what string, ok func() bool) {
	r.Helper()
	wait.Within(r, r.timeout, what, func() (fmt.Stringer, bool) { return r, ok() })
}

// String describes every tenant and machine.
func (r *env) String() string {
	var out strings.Builder
	var tenants []*cloud.Tenant
	_ = r.store.View(context.Background(), func(tx store.Reader) (err error) {
		tenants, _, err = cloud.Tenants.List(tx, store.Query{})
		return err
	})
	for _, t := range tenants {
		w := r.snapshot(t.Name)
		if w == nil {
			continue
		}
		status, _ := json.Marshal(t.Status)
		record, _ := json.Marshal([]any{w.Apply, w.Endpoint, w.Bootstrap, w.Removals, w.Rollout})
		fmt.Fprintf(&out, "\ntenant %s: %s\n record %s", t.Name, status, record)
		for _, m := range w.Machines {
			s, _ := json.Marshal(m.Status)
			fmt.Fprintf(&out, "\n  %s %s %v %s", cluster.Slot(m), m.Spec.ManagementAddress, m.Finalizers, s)
		}
	}
	for _, m := range r.unassigned() {
		s, _ := json.Marshal(m.Status)
		fmt.Fprintf(&out, "\nunassigned %s %s", m.Spec.ManagementAddress, s)
	}
	return out.String()
}

// settled returns a check that the tenant is Ready with the given number of machines.
func (r *env) settled(tenant string, machines int) func() bool {
	return func() bool {
		w := r.snapshot(tenant)
		return w != nil && w.Tenant.Status.Phase == cloudv1.PhaseActive && w.Tenant.Status.Ready &&
			isTrue(w.Tenant.Status.Conditions, cloudv1.ConditionApplied) && isTrue(w.Tenant.Status.Conditions, meta.ConditionReady) &&
			len(w.Machines) == machines && len(w.Removals.Entries) == 0 && w.Apply.Run == nil
	}
}

// startedRemovals counts the removals that hold the disruption lock.
func startedRemovals(s *cluster.Snapshot) int {
	return len(cluster.Filter(s.Removals.Entries, func(r cluster.Removal) bool { return r.HoldsLock }))
}

func isTrue(conditions []meta.Condition, kind string) bool {
	return cluster.Condition(conditions, kind).Status == meta.ConditionTrue
}

// idle reports whether every simulated machine is unconfigured and in maintenance mode.
func (r *env) idle() bool {
	for _, m := range r.sim.Machines() {
		if m.Config() != nil || m.State().Stage != "maintenance" {
			return false
		}
	}
	return true
}
