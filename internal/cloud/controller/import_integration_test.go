//go:build integration

package controller

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/api"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/apply/applytest"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/importer"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

// SeedState implements [importer.States].
func (a *fakeApplier) SeedState(tx store.Tx, t *cloud.Tenant, secrets *talos.Secrets, machines []apply.ConfiguredMachine) error {
	rec := &apply.Record{UID: t.UID, Tenant: t.Name}
	state := &fakeState{secrets: secrets, machines: map[string]fakeMachine{}}
	for _, m := range machines {
		state.machines[m.Slot] = fakeMachine{cluster.SlotGroup(m.Slot), m.Node.Endpoint, string(m.Config)}
		rec.Slots = append(rec.Slots, m.Slot)
	}
	rec.State, rec.DirtySlots = &apply.StateInfo{}, rec.Slots
	a.fixture.secrets.publish(rec.Tenant, secrets)
	a.mu.Lock()
	defer a.mu.Unlock()
	a.states[rec.UID] = state
	return applytest.WriteRecord(tx, rec)
}

// prepareImport returns a function that imports the cluster of a tenant once that has been released.
func (r *env) prepareImport(tenant, endpoint string) func() *importer.Plan {
	attempt := r.prepareImportAttempt(tenant, endpoint)
	return func() *importer.Plan {
		p, err := attempt()
		if err != nil {
			r.Fatal(err)
		}
		return p
	}
}

// prepareImportAttempt is like prepareImport for an import that may fail.
func (r *env) prepareImportAttempt(tenant, endpoint string) func() (*importer.Plan, error) {
	creds, err := r.access.Credentials(r.Context(), tenant)
	if err != nil {
		r.Fatal(err)
	}
	talosconfig, err := talos.Talosconfig(creds.Secrets, talos.TalosconfigRequest{Tenant: tenant, Endpoints: []string{endpoint}, TTL: time.Hour})
	if err != nil {
		r.Fatal(err)
	}
	return func() (*importer.Plan, error) {
		im := importer.Importer{
			Store: r.store, States: r.applier.(*fakeApplier), Dialer: r.access.Dialer,
			Rules: cloud.Rules{Talos: api.TalosRules{}, Providers: provider.Default()},
		}
		return im.Import(r.Context(), tenant, cloudv1.ImportRequest{Talosconfig: string(talosconfig)}, false)
	}
}

func TestReleaseAndImport(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		sims := r.registerHardware(make([]talosim.MachineSpec, 4)...)
		free := r.freeAddresses(2)
		vip, static, lease := free[0].String(), free[1].String(), sims[3].Address().String()
		r.createTenant("lab", 0, 0)
		r.updateSpec("lab", func(s *cloudv1.TenantSpec) {
			s.ControlPlaneVIP, s.DiskEncryption = vip, cloudv1.DiskEncryptionLUKS2
			s.ConfigPatches = []cloudv1.InlinePatch{{Name: "san", Patch: "machine: {certSANs: [" + vip + "]}"}} // The import starts there.
		})
		r.setMachineSettings("lab", "cp", []cloudv1.MachineSettings{{Match: "m0", Hostname: "a"}, {Match: "m1", Hostname: "b"}, {Match: "m2", Hostname: "c"}})
		r.setMachineSettings("lab", "w", []cloudv1.MachineSettings{{Match: "m3", Hostname: "worker", Address: static + "/8", Nameservers: []string{"10.0.0.53"}}})
		r.scale("lab", "cp", 3)
		r.scale("lab", "w", 1)
		r.untilCurrent("lab", 4)

		importLab := r.prepareImport("lab", vip)
		states := func() (out []string) {
			for _, sim := range sims {
				out = append(out, fmt.Sprint(sim.State().BootID, " ", string(sim.Config())))
			}
			return out
		}
		before, stale := states(), &cloud.Machine{Spec: cloudv1.MachineSpec{ManagementAddress: lease}}
		stale.Name, stale.Status.Hardware = "stale", r.snapshot("lab").Machine("m3").Status.Hardware
		r.deleteKeepingCluster("lab")

		// The worker is registered at its DHCP lease, where it is found again after its reset.
		r.update(func(tx store.Tx) error {
			return errors.Join(cloud.Machines.Create(tx, stale), tx.Claim(cloud.ClaimMachineAddress, lease+":50000", stale.Name))
		})
		for _, m := range importLab().Machines {
			if m.Diff != "" || cloud.HostOf(m.Machine) == vip {
				r.Errorf("machine at %s has the diff %q", m.Spec.ManagementAddress, m.Diff)
			}
		}
		r.untilCurrent("lab", 4)
		if !slices.Equal(before, states()) {
			r.Error("a machine was rebooted or reconfigured")
		}

		r.scale("lab", "lab-worker", 0)
		r.untilCurrent("lab", 3)
		r.delete(cloud.Tenants.Kind.Name, "lab")
		r.until("the machines are reset", func() bool { return r.snapshot("lab") == nil && r.idle() })
		if n := len(r.unassigned()); n != 4 {
			r.Errorf("%d machines are in the pool, want 4", n)
		}
	})
}

func TestImportRefusesStagedConfiguration(t *testing.T) {
	for name, c := range map[string]struct {
		suffix  string
		refused bool
	}{
		"new document": {"---\napiVersion: v1alpha1\nkind: ExtensionServiceConfig\nname: vpn\nenvironment: [A=b]\n", true},
		"comment":      {"# no effect\n", false},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, 0, func(r *env) {
				s := r.activeProd(1, 1, 0)
				worker := s.At("w-0")
				staged := string(r.simulated(worker).Config()) + c.suffix
				err := r.access.Call(r.Context(), worker, func(c *machineapi.Client) error {
					_, err := c.Apply(r.Context(), []byte(staged), machineapi.ApplyStaged)
					return err
				})
				if err != nil {
					r.Fatal(err)
				}
				attempt := r.prepareImportAttempt("prod", cloud.HostOf(s.At("cp-0")))
				r.deleteKeepingCluster("prod")
				_, err = attempt()
				refused := errors.Is(err, cloud.ErrRefused) && strings.Contains(err.Error(), "staged")
				if refused != c.refused || (err != nil && !refused) {
					r.Errorf("Import = %v, want refused = %t", err, c.refused)
				}
			})
		})
	}
}
