//go:build integration && soak

//soak:part tenant-faults

package controller

import (
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/testkit/bubble"
)

// afterLostScaling runs a scenario on a restored server. Its backup has the tenant prod with the given
// number of OpenStack workers in the group "os", which was then scaled to another.
func afterLostScaling(t *testing.T, stored, running int, scenario func(*env)) {
	bubble.Test(t, func(t *testing.T) {
		server := newHistoryServer(t)
		r := &env{T: t, store: server.store, sim: server.sim, timeout: virtualTimeout}
		r.startProd(1, 0, 0)
		// Simulated instances report the platform metal, so they would fit this group.
		r.delete(cloud.NodeGroups.Kind.Name, "prod/w")
		r.until("the metal group is gone", func() bool { return r.snapshot("prod").Group("w") == nil })
		r.update(func(tx store.Tx) error {
			g := &cloud.NodeGroup{Spec: cloudv1.NodeGroupSpec{
				Count: stored, ProviderClass: "openstack", ProviderConfig: []byte(`{"image":"i","flavor":"f","network":"n"}`),
			}}
			g.Name = "prod/os"
			g.Finalizers = cloud.NodeGroupFinalizers
			g.Labels = map[string]string{cloudv1.LabelTenant: "prod", cloudv1.LabelRole: string(cloudv1.RoleWorker)}
			return cloud.NodeGroups.Create(tx, g)
		})
		r.until("the instances have joined", r.current(1+stored))

		dir := t.TempDir()
		state := server.applier.states[r.snapshot("prod").Tenant.UID]
		backup := fakeState{secrets: state.secrets, machines: maps.Clone(state.machines), instances: maps.Clone(state.instances)}
		if err := sqlite.Snapshot(t.Context(), filepath.Join(server.dir, "store.db"), filepath.Join(dir, "store.db")); err != nil {
			t.Fatal(err)
		}
		r.scale("prod", "os", running)
		r.until("the group is scaled", r.current(1+running))

		server.stop()
		server.applier.running.Wait()
		*state = backup
		server.open(dir)
		r.store = server.store
		server.start()
		scenario(r)
	})
}

func (r *env) expectConsequence(outcome meta.Outcome, effect meta.Effect, name string) {
	r.Helper()
	if c := outcome.Consequences; len(c) != 1 || c[0].Effect != effect || c[0].Name != name {
		r.Errorf("outcome = %+v, want only %s for %s", outcome, effect, name)
	}
}

func TestAcceptDoesNotRecreateADestroyedInstance(t *testing.T) {
	afterLostScaling(t, 2, 1, func(r *env) {
		machines := r.sim.Machines()
		destroyed := r.snapshot("prod").At("os-1")
		f := r.untilFinding(prodReference, meta.DifferenceChanged, "{machine os-1 member unreachable}")
		if !strings.Contains(f.Accept.Refusal, destroyed.Name+" --force") {
			r.Errorf("accepting an instance that may only be stopped: %+v", f.Accept)
		}

		r.editAndDelete(destroyed, func(m *cloud.Machine) { m.Annotations[cloudv1.AnnotationForceDelete] = "true" })
		f = r.untilFinding(prodReference, meta.DifferenceChanged, "{machine os-1 member not a member}")
		r.expectConsequence(f.Accept, meta.EffectDeleteDisk, destroyed.Name)
		r.expectUnchanged(func() {
			r.decide(prodReference, meta.ResolutionAccept)
			r.until("prod is ready again", r.current(2))
		})
		if s := r.snapshot("prod"); s.Group("os").Spec.Count != 1 || len(s.Apply.Provisioned) != 1 || !slices.Equal(r.sim.Machines(), machines) {
			r.Errorf("want the one remaining instance: %s", r)
		}
	})
}

func TestLaterInstanceIsNamedAndCanBeRemoved(t *testing.T) {
	afterLostScaling(t, 1, 2, func(r *env) {
		f := r.untilFinding(prodReference, meta.DifferenceChanged, "prod-os-1")
		if !strings.Contains(f.Accept.Refusal, "delete it at the provider") {
			r.Errorf("accepting an instance that cannot be adopted: %+v", f.Accept)
		}
		r.expectConsequence(f.Enforce, meta.EffectAbandon, "prod-os-1")

		for _, m := range r.sim.Machines() {
			if !slices.ContainsFunc(r.snapshot("prod").Machines, func(bound *cloud.Machine) bool { return r.simulated(bound) == m }) {
				if err := r.sim.Remove(m.Address()); err != nil {
					r.Fatal(err)
				}
			}
		}
		// Its Node remains, so the instance may only be stopped.
		<-time.After(time.Minute)
		f = r.untilFinding(prodReference, meta.DifferenceChanged, "{machine prod-os-1  unreachable}")
		r.expectConsequence(f.Accept, meta.EffectAbandon, "prod-os-1")
		r.decide(prodReference, meta.ResolutionAccept)
		r.until("prod is ready again", r.current(2))

		r.scale("prod", "os", 2)
		r.until("the instance is created again", r.current(3))
	})
}
