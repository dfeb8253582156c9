package controller

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

// addHardware adds n simulated machines that report the same UUID, or distinct ones if it is empty.
func (r *env) addHardware(n int, uuid string) (machines []*talosim.Machine) {
	r.Helper()
	for _, a := range r.freeAddresses(n) {
		m, err := r.sim.Add(talosim.MachineSpec{Address: a, UUID: uuid})
		if err != nil {
			r.Fatal(err)
		}
		machines = append(machines, m)
	}
	return machines
}

func (r *env) freeAddresses(n int) []netip.Addr {
	r.Helper()
	addresses, err := talosim.FreeAddresses(n)
	if err != nil {
		r.Fatal(err)
	}
	return addresses
}

// createListedTenant creates a tenant whose node groups list the addresses of their machines.
func (r *env) createListedTenant(name string, controlPlanes, workers []*talosim.Machine, patches ...cloudv1.InlinePatch) {
	r.Helper()
	r.update(func(tx store.Tx) error {
		t := &cloud.Tenant{Spec: cloudv1.TenantSpec{KubernetesVersion: "1.35.0", TalosVersion: "1.12.6", ConfigPatches: patches}}
		t.Name, t.Finalizers = name, []string{cloudv1.FinalizerMachines, cloudv1.FinalizerSecrets}
		group := func(group string, role cloudv1.Role, machines []*talosim.Machine) error {
			var addresses []netip.Addr
			for _, m := range machines {
				addresses = append(addresses, m.Address())
			}
			config, err := json.Marshal(map[string]any{"addresses": addresses})
			if err != nil || len(machines) == 0 {
				return err
			}
			return createGroup(tx, name, group, role, len(machines), config)
		}
		return errors.Join(cloud.Tenants.Create(tx, t), group("cp", cloudv1.RoleControlPlane, controlPlanes), group("w", cloudv1.RoleWorker, workers))
	})
}

// rotateLeases gives each machine the address of the next.
func (r *env) rotateLeases(machines ...*talosim.Machine) {
	r.Helper()
	leases := map[netip.Addr]netip.Addr{}
	for i, m := range machines {
		leases[m.Address()] = machines[(i+1)%len(machines)].Address()
	}
	if err := r.sim.ChangeLeases(leases); err != nil {
		r.Fatal(err)
	}
}

// untilFollowed waits until the machine in a slot is connected at an address.
func (r *env) untilFollowed(tenant, slot string, address netip.Addr) {
	r.Helper()
	r.until(slot+" is followed to "+address.String(), func() bool {
		m := r.snapshot(tenant).At(slot)
		a, err := cloudv1.ParseMachineAddress(m.Spec.ManagementAddress)
		return err == nil && a.Host == address.String() && m.Status.Connected
	})
}

func TestRemovalAfterAddressSwapResetsTheRightMachine(t *testing.T) {
	uuids := map[string]string{
		"distinct UUIDs":  "",
		"duplicate UUIDs": "8d7c2a52-6d0b-4a0e-9f3b-0c6f6a1e2b11",
	}
	if !testing.Short() {
		uuids["placeholder UUID"] = "03000200-0400-0500-0006-000700080009"
	}
	for name, uuid := range uuids {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, 0, func(r *env) {
				machines := r.addHardware(2, uuid)
				controlPlane, worker := machines[0], machines[1]
				r.createListedTenant("a", machines[:1], machines[1:])
				r.until("the tenant is ready", r.settled("a", 2))
				stale, address := r.snapshot("a").At("w-0"), worker.Address()

				r.rotateLeases(machines...)
				r.delete(cloud.NodeGroups.Kind.Name, cloud.SubName("a", "w"))
				r.until("the worker is removed", r.settled("a", 1))
				if c, w := controlPlane.State(), worker.State(); c.Resets != 0 || w.Resets != 1 {
					r.Fatalf("the control plane was reset %d times and the worker %d times, want 0 and 1", c.Resets, w.Resets)
				}
				r.untilFollowed("a", "cp-0", address)

				err := r.access.Call(r.Context(), stale, func(*machineapi.Client) error { return nil })
				if !errors.As(err, new(*machineapi.WrongMachineError)) || !errors.Is(err, machineapi.ErrUnreachable) {
					r.Errorf("a call to the worker's old address returned %v, want a wrong machine", err)
				}
			})
		})
	}
}

func TestMachinesAreFollowedAcrossTenants(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machines := r.addHardware(3, "")
		r.createListedTenant("a", machines[:1], machines[1:2])
		r.createListedTenant("b", machines[2:], nil)
		r.until("a is ready", r.settled("a", 2))
		r.until("b is ready", r.settled("b", 1))
		before := []netip.Addr{machines[0].Address(), machines[1].Address(), machines[2].Address()}

		r.rotateLeases(machines...)
		r.untilFollowed("a", "cp-0", before[1])
		r.untilFollowed("a", "w-0", before[2])
		r.untilFollowed("b", "cp-0", before[0])
		r.until("a is ready again", r.settled("a", 2))
		r.until("b is ready again", r.settled("b", 1))
		for i, role := range []string{"controlplane", "worker", "controlplane"} {
			if s := machines[i].State(); s.Resets != 0 || s.Role != role {
				r.Errorf("machine %d is a %s with %d resets, want a %s with none", i, s.Role, s.Resets, role)
			}
		}
	})
}

func (r *env) listAddresses(tenant, group string, addresses ...netip.Addr) {
	r.Helper()
	r.update(func(tx store.Tx) error {
		g, err := cloud.NodeGroups.Get(tx, cloud.SubName(tenant, group))
		if err != nil {
			return err
		}
		g.Spec.Count = len(addresses)
		g.Spec.ProviderConfig, err = json.Marshal(map[string]any{"addresses": addresses})
		return errors.Join(err, cloud.NodeGroups.Update(tx, g))
	})
}

func TestUnlistingAnAddressRemovesTheMachineThatWasListedAsIt(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machines := r.addHardware(3, "")
		r.createListedTenant("a", machines[:1], machines[1:])
		r.until("the tenant is ready", r.settled("a", 3))
		keep, drop := machines[1], machines[2]
		listed := keep.Address()
		r.rotateLeases(keep, drop)
		r.untilFollowed("a", "w-1", listed)

		r.listAddresses("a", "w", listed)
		r.until("a worker is removed", r.settled("a", 2))
		if keep.State().Resets != 0 || drop.State().Resets != 1 {
			r.Error("the machine whose address is still listed was reset")
		}
	})
}

func TestDeletedMachineRejoinsAfterAddressSwap(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machines := r.addHardware(3, "")
		r.createListedTenant("a", machines[:1], machines[1:])
		r.until("the tenant is ready", r.settled("a", 3))
		r.rotateLeases(machines[1:]...)
		r.untilFollowed("a", "w-1", machines[2].Address())

		r.delete(cloud.Machines.Kind.Name, r.snapshot("a").At("w-1").Name)
		r.until("the machine was reset", func() bool { return machines[2].State().Resets == 1 })
		r.until("it has joined again", r.settled("a", 3))
		if machines[1].State().Resets != 0 {
			r.Error("the other worker was reset")
		}
	})
}

func TestListingTheNewAddressOfAMachineKeepsIt(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machines, lease := r.addHardware(3, ""), r.freeAddresses(1)[0]
		r.createListedTenant("a", machines, nil)
		r.until("the tenant is ready", r.settled("a", 3))
		before := r.snapshot("a").At("cp-2")
		if err := r.sim.ChangeLeases(map[netip.Addr]netip.Addr{machines[2].Address(): lease}); err != nil {
			r.Fatal(err)
		}
		r.until("the machine is unreachable", func() bool { return cluster.Disconnected(r.snapshot("a").At("cp-2")) })

		r.listAddresses("a", "cp", machines[0].Address(), machines[1].Address(), lease)
		r.untilFollowed("a", "cp-2", lease)
		r.until("the tenant is ready again", r.settled("a", 3))
		if after, s := r.snapshot("a").At("cp-2"), machines[2].State(); after.UID != before.UID || s.Resets != 0 || s.EtcdMember != before.Status.EtcdMemberID {
			r.Errorf("the machine was replaced: %+v", s)
		}
	})
}

func TestOtherHardwareAtAnAddressIsLeftAloneUntilAccepted(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machines := r.addHardware(3, "")
		r.createListedTenant("a", machines[:1], machines[1:2])
		r.until("the tenant is ready", r.settled("a", 2))
		stranger := machines[2]

		machines[1].PowerOff()
		r.rotateLeases(machines[1], stranger)
		r.until("the mismatch is reported", func() bool {
			m := r.snapshot("a").At("w-0")
			return cluster.Disconnected(m) && !m.Status.Ready && strings.Contains(m.Status.LastError, cloudv1.AnnotationAcceptHardware)
		})
		if s := stranger.State(); s.Applies != 0 {
			r.Fatal("an unknown machine was configured")
		}

		r.update(func(tx store.Tx) error {
			s, err := cluster.Read(tx, "a")
			if err != nil {
				return err
			}
			m := s.At("w-0")
			m.Annotations[cloudv1.AnnotationAcceptHardware] = "true"
			return cloud.Machines.Update(tx, m)
		})
		r.until("the hardware is accepted, once", func() bool {
			m := r.snapshot("a").At("w-0")
			return m.Status.Hardware.UUID == stranger.State().UUID && m.Annotations[cloudv1.AnnotationAcceptHardware] == ""
		})
	})
}

func TestMachineIsFollowedToItsStaticAddress(t *testing.T) {
	for name, patch := range map[string]string{
		"interfaces": `{machine: {network: {interfaces: [{interface: eth0, addresses: ["%s/8"]}]}}}`,
		"LinkConfig": `{apiVersion: v1alpha1, kind: LinkConfig, name: eth0, addresses: [{address: "%s/8"}]}`,
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, 0, func(r *env) {
				machines, static := r.addHardware(1, ""), r.freeAddresses(1)[0]
				r.createListedTenant("a", machines, nil, cloudv1.InlinePatch{Name: "address", Patch: fmt.Sprintf(patch, static)})
				r.until("the tenant is ready", r.settled("a", 1))
				r.untilFollowed("a", "cp-0", static)

				// The reset takes it back to its lease.
				r.delete(cloud.Tenants.Kind.Name, "a")
				r.until("the tenant is deleted", func() bool { return r.snapshot("a") == nil && r.idle() })
			})
		})
	}
}

func TestUnassignedMachineKeepsItsHardware(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		registered := r.sim.Machine(r.register(1)[0])
		stranger := r.addHardware(1, "")[0]
		r.until("the machine is observed", func() bool { return r.unassigned()[0].Status.Connected })
		r.rotateLeases(registered, stranger)
		r.until("the other hardware is noticed", func() bool {
			return strings.Contains(r.unassigned()[0].Status.LastError, cloudv1.AnnotationAcceptHardware)
		})
		r.createTenant("prod", 1, 0)
		r.untilCondition(cloudv1.ConditionMachinesMissing, "cannot be used")
		if stranger.Config() != nil {
			r.Error("Talos was installed on hardware that nobody registered")
		}
	})
}

// addLostTwin stores a machine of another tenant that has the hardware of m, and an address where nothing responds.
func (r *env) addLostTwin(m *cloud.Machine, formerAddresses ...string) {
	twin := &cloud.Machine{Spec: cloudv1.MachineSpec{ManagementAddress: r.freeAddresses(1)[0].String(), FormerAddresses: formerAddresses}}
	twin.Name = "twin"
	twin.Labels = map[string]string{cloudv1.LabelTenant: "other"}
	twin.Status.Hardware = m.Status.Hardware
	r.update(func(tx store.Tx) error { return cloud.Machines.Create(tx, twin) })
}

func TestHardwareOfAnUnreachableMachineIsNotBoundAgain(t *testing.T) {
	for _, listed := range []bool{false, true} {
		inVirtualTime(t, 0, func(r *env) {
			hardware := r.sim.Machine(r.register(1)[0])
			r.until("the machine is observed", func() bool { return r.unassigned()[0].Status.Connected })
			r.addLostTwin(r.unassigned()[0])
			if listed {
				r.createListedTenant("prod", []*talosim.Machine{hardware}, nil)
			} else {
				r.createTenant("prod", 1, 0)
			}
			r.untilCondition(cloudv1.ConditionMachinesMissing, "has the hardware of twin")
			r.delete(cloud.Machines.Kind.Name, "twin")
			r.until("the tenant is ready", r.settled("prod", 1))
		})
	}
}

func TestAssignedMachineKeepsItsAddressFromATwin(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(1)
		r.until("the machine is observed", func() bool { return r.unassigned()[0].Status.Connected })
		r.createTenant("prod", 0, 1)
		r.until("the machine is bound", func() bool { return r.snapshot("prod").At("w-0") != nil })
		m := r.snapshot("prod").At("w-0")
		r.addLostTwin(m, m.Spec.ManagementAddress)
		<-time.After(time.Minute)
		if now := r.snapshot("prod").At("w-0"); now.Generation != m.Generation {
			r.Errorf("the spec changed to %+v", now.Spec)
		}
	})
}
