package controller

import (
	"encoding/base64"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply/applytest"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/bubble"
)

var prodReference = tenantReference("prod")

// backUpProd returns a function that restores the tenant prod, its OpenTofu state and the pool of
// machines. No object may be created or deleted in between.
func (r *env) backUpProd() (restore func()) {
	r.Helper()
	r.until("the state is on the machines", func() bool {
		s := r.snapshot("prod")
		return s.Sequence.Number > 0 && s.Apply.Run == nil
	})
	old, pool := r.snapshot("prod"), r.unassigned()
	state := r.applier.(*fakeApplier).states[old.Tenant.UID]
	configured := maps.Clone(state.machines)
	secrets := state.secrets
	return func() {
		r.Helper()
		r.until("no apply runs", func() bool { return r.snapshot("prod").Apply.Run == nil })
		r.whileStopped(func() {
			state.machines = maps.Clone(configured)
			state.secrets = secrets
			r.applier.(*fakeApplier).fixture.secrets.publish("prod", secrets)
			r.update(func(tx store.Tx) error {
				uid := old.Tenant.UID
				errs := []error{
					overwrite(tx, cloud.Tenants, old.Tenant),
					overwrite(tx, cloud.NodeGroups, old.Groups...),
					applytest.WriteRecord(tx, old.Apply),
					cluster.BootstrapRecord.Write(tx, uid, old.Bootstrap),
					cluster.EndpointRecord.Write(tx, uid, old.Endpoint),
					cluster.RemovalsRecord.Write(tx, uid, old.Removals),
					cluster.RolloutRecord.Write(tx, uid, old.Rollout),
					cluster.SequenceRecord.Write(tx, uid, old.Sequence),
				}
				for _, was := range slices.Concat(old.Machines, pool) {
					m, err := cloud.Machines.Get(tx, was.Name)
					if err != nil {
						return err
					}
					m.Labels, m.Annotations, m.Finalizers = was.Labels, was.Annotations, was.Finalizers
					m.Spec, m.Status = was.Spec, was.Status
					errs = append(errs, cloud.Machines.Update(tx, m))
				}
				return errors.Join(errs...)
			})
		})
	}
}

func (r *env) findingOf(object meta.ObjectReference) (finding meta.Finding) {
	r.Helper()
	err := r.store.View(r.Context(), func(reader store.Reader) error {
		d, err := differences.Lookup(reader, object)
		if d != nil {
			finding = d.Status.Finding
		}
		return err
	})
	if err != nil {
		r.Fatal(err)
	}
	return finding
}

// untilFinding waits for a finding of the given type whose fields, printed, contain the given texts.
func (r *env) untilFinding(object meta.ObjectReference, kind meta.DifferenceType, fields ...string) meta.Finding {
	r.Helper()
	r.until(fmt.Sprint(object, " is ", kind, " with ", fields), func() bool {
		f := r.findingOf(object)
		return f.Type == kind && !slices.ContainsFunc(fields, func(text string) bool { return !strings.Contains(fmt.Sprint(f.Fields), text) })
	})
	<-time.After(15 * time.Second) // A finding follows the first probes, and a change discards its resolution.
	return r.findingOf(object)
}

// decide resolves the difference of an object, and waits until that is carried out.
func (r *env) decide(object meta.ObjectReference, resolution meta.Resolution) {
	r.Helper()
	r.choose(object, resolution)
	r.until("the difference is resolved", func() bool { return r.findingOf(object).Type == "" })
}

// choose is like decide, but does not wait.
func (r *env) choose(object meta.ObjectReference, resolution meta.Resolution) {
	r.Helper()
	r.update(func(tx store.Tx) error {
		d, err := differences.Type.Get(tx, differences.Name(object))
		if err != nil {
			return err
		}
		if refusal := d.Status.Outcome(resolution).Refusal; refusal != "" {
			return errors.New(refusal)
		}
		d.Spec.Resolution = resolution
		return differences.Type.Update(tx, d)
	})
}

// expectUnchanged fails if any machine reboots, is reset or gets another configuration during f or the
// next minute. Unlike expectUndisturbed, it lets an apply record a configuration by sending it again.
func (r *env) expectUnchanged(f func()) {
	r.Helper()
	states := func() map[string]string {
		out := map[string]string{}
		for _, m := range r.sim.Machines() {
			out[m.Address().String()] = fmt.Sprint(m.State().Boots, m.State().Resets, string(m.Config()))
		}
		return out
	}
	before := states()
	f()
	<-time.After(time.Minute)
	for address, after := range states() {
		if after != before[address] {
			r.Fatalf("machine %s was changed: %s", address, r)
		}
	}
}

func (r *env) current(machines int) func() bool {
	return func() bool { return r.settled("prod", machines)() && r.upToDate("prod") }
}

func (r *env) startProd(controlPlanes, workers, spare int) {
	r.Helper()
	r.register(controlPlanes + workers + spare)
	r.createTenantAt("prod", "1.12.6", "1.34.0", controlPlanes, workers)
	r.until("prod is active", r.current(controlPlanes+workers))
}

func TestAcceptKeepsMachineOfCanceledScaleDown(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 1, 0)
		worker := r.simulated(r.snapshot("prod").At("w-0"))
		worker.PowerOff()
		r.until("the worker is unreachable", func() bool { return cluster.Disconnected(r.snapshot("prod").At("w-0")) })
		r.scale("prod", "w", 0)
		r.until("the removal waits", func() bool { return r.snapshot("prod").Removals.Has("w-0") })
		restore := r.backUpProd()
		r.scale("prod", "w", 1)
		r.until("the removal is canceled", func() bool { return !r.snapshot("prod").Removals.Has("w-0") })

		restore()
		if f := r.untilFinding(prodReference, meta.DifferenceChanged, "unreachable"); !strings.Contains(f.Accept.Refusal, "w-0") {
			r.Errorf("accepting a machine that cannot be read: %+v", f.Accept)
		}
		worker.PowerOn()
		r.until("the worker can be accepted", func() bool { return r.findingOf(prodReference).Accept.Refusal == "" })
		r.expectUnchanged(func() {
			f := r.untilFinding(prodReference, meta.DifferenceChanged, "{worker members 0 1}", "removal of w-0")
			if c := f.Enforce.Consequences; len(c) != 1 || c[0].Effect != meta.EffectWipe || c[0].DisplayName != "w-0" {
				r.Errorf("the consequences of enforcing are %v, want the wipe of w-0", c)
			}
			r.decide(prodReference, meta.ResolutionAccept)
			r.until("prod is ready again", r.current(2))
		})
	})
}

func TestRollbackWithoutEffectResumesByItself(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 0, 0)
		restore := r.backUpProd()
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.EtcdSnapshots.Retain = 3 })
		<-time.After(10 * time.Second)
		lost := r.snapshot("prod").Sequence.Number

		r.expectUndisturbed(restore)
		if s := r.snapshot("prod"); s.Sequence.Number <= lost || !r.current(1)() || r.findingOf(prodReference).Type != "" {
			r.Errorf("prod has not resumed: %s", r)
		}
	})
}

func TestEnforcingAnUnverifiedTenantEndsTheWait(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 0, 1)
		r.whileStopped(func() {
			r.simulated(r.snapshot("prod").At("cp-0")).PowerOff()
			r.scale("prod", "w", 1)
		})
		r.untilFinding(prodReference, meta.DifferenceUnverified)
		r.decide(prodReference, meta.ResolutionEnforce)
		r.until("the worker is bound", func() bool { return r.snapshot("prod").At("w-0") != nil })
	})
}

// snapshotKeys returns the keys of the etcd snapshots of prod in the blob store.
func (r *env) snapshotKeys() []string {
	r.Helper()
	keys, err := r.blobs.List(r.Context(), cloud.SnapshotDir(r.snapshot("prod").Tenant))
	if err != nil {
		r.Fatal(err)
	}
	return keys
}

func TestDeletedTenantIsNotInstalledAgain(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 1, 0)
		r.until("a snapshot is stored", func() bool { return len(r.snapshotKeys()) > 0 })
		r.whileStopped(func() {
			for _, m := range r.sim.Machines() {
				m.BlankDisk()
				m.PowerCycle()
			}
			r.until("the machines are reset", r.idle)
		})
		r.expectUndisturbed(func() {
			if f := r.untilFinding(prodReference, meta.DifferenceMissing); !strings.Contains(f.Accept.Refusal, "etcd snapshots") {
				r.Errorf("accepting the loss of a tenant that has snapshots: %+v", f.Accept)
			}
			for _, key := range r.snapshotKeys() { // A deletion erases them.
				if err := r.blobs.Delete(r.Context(), key); err != nil {
					r.Fatal(err)
				}
			}
			<-time.After(time.Minute)
			r.decide(prodReference, meta.ResolutionAccept)
			r.until("the machines are in the pool", func() bool { return r.snapshot("prod") == nil && len(r.unassigned()) == 2 })
		})
	})
}

// rotateCA gives a control-plane machine a new Talos CA.
func (r *env) rotateCA(m *cloud.Machine) {
	r.Helper()
	current, errCurrent := r.applier.TenantSecrets(r.Context(), "prod")
	next, errNext := talos.NewSecrets(secretsVersion)
	if err := errors.Join(errCurrent, errNext); err != nil {
		r.Fatal(err)
	}
	from, to := current.Bundle().Certs.OS, next.Bundle().Certs.OS
	encode := base64.StdEncoding.EncodeToString
	rotation := strings.NewReplacer(encode(from.Crt), encode(to.Crt), encode(from.Key), encode(to.Key))
	config := []byte(rotation.Replace(string(r.simulated(m).Config())))
	err := r.access.Call(r.Context(), m, func(c *machineapi.Client) error {
		_, err := c.Apply(r.Context(), config, machineapi.ApplyAuto)
		return err
	})
	if err != nil {
		r.Fatal(err)
	}
}

func TestClusterWithRotatedCAIsNotMissing(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 0, 0)
		r.whileStopped(func() { r.rotateCA(r.snapshot("prod").At("cp-0")) })
		r.expectUndisturbed(func() {
			f := r.untilFinding(prodReference, meta.DifferenceUnverified, "another CA")
			if !strings.Contains(f.Message, "rotated") || !strings.Contains(f.Accept.Refusal, "--keep-cluster") {
				r.Errorf("finding = %+v, want the rotation and its remedy", f)
			}
			r.update(func(tx store.Tx) error {
				tenant, err := cloud.Tenants.Get(tx, "prod")
				if err != nil {
					return err
				}
				tenant.Annotations = map[string]string{cloudv1.AnnotationKeepCluster: "true"}
				return cloud.Tenants.Update(tx, tenant)
			})
			r.delete(cloud.Tenants.Kind.Name, "prod")
			r.until("the cluster is released for an import", func() bool { return r.snapshot("prod") == nil && len(r.unassigned()) == 0 })
		})
	})
}

func TestClusterWithWrongClockIsNotMissing(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 0, 0)
		r.whileStopped(func() {
			machine := r.simulated(r.snapshot("prod").At("cp-0"))
			if err := machine.Inject(talosim.Fault{Kind: talosim.WrongClock, Delay: 72 * time.Hour}); err != nil {
				r.Fatal(err)
			}
		})
		r.untilFinding(prodReference, meta.DifferenceUnverified)
	})
}

// The prober does not run, so the machine keeps the status that it had in a backup.
func TestMachineOfAnUnknownTenantIsNotAllocated(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		f := newFixture(t)
		machines := f.machines(1)
		f.configure(f.createCluster("later", machines, 1))
		r := &env{T: t, store: f.store, sim: f.sim, timeout: virtualTimeout}
		m := f.machine(machines[0])
		m.Labels = nil
		m.Status = cloudv1.MachineStatus{Connected: true, Maintenance: true}
		r.update(func(tx store.Tx) error { return cloud.Machines.Update(tx, m) })
		r.delete(cloud.Tenants.Kind.Name, "later")
		r.createTenant("prod", 1, 0)

		applier := newFakeApplier(f, 0)
		applier.manager = reconcile.New(f.store, nil, nil)
		f.run(applier.manager, applier, TenantName)
		r.untilCondition(cloudv1.ConditionMachinesMissing, "already runs a cluster")
		r.register(1)
		r.scale("prod", "w", 1)
		r.until("another machine is allocated", func() bool { return r.snapshot("prod").At("cp-0") != nil })
		if r.snapshot("prod").Machine(m.Name) != nil {
			t.Error("the machine was allocated")
		}
	})
}
