package cloud

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/kernel/store"
)

// Machine is a stored machine. It is unassigned until it has LabelTenant. Its name is a UUID.
type Machine = store.Resource[cloudv1.MachineSpec, cloudv1.MachineStatus]

// Machines accesses stored machines. The index "tenant" holds the tenant's name ("" if unassigned),
// and "group" holds "<tenant>/<node group>". See also [ClaimMachineAddress].
var Machines = store.Type[cloudv1.MachineSpec, cloudv1.MachineStatus]{Kind: store.Kind{
	Name: "machine", Version: 1,
	Indexes: map[string]func(*store.Object) []string{
		"tenant": func(o *store.Object) []string { return []string{o.Labels[cloudv1.LabelTenant]} },
		"group": func(o *store.Object) []string {
			return []string{SubName(o.Labels[cloudv1.LabelTenant], o.Labels[cloudv1.LabelNodeGroup])}
		},
	},
}}

// DisplayName returns the name by which users know m: its slot, or its address if it is unassigned.
func DisplayName(m *Machine) string {
	if Assigned(m) || m.Labels[cloudv1.LabelNodeGroup] != "" {
		return cmp.Or(slotName(m.Labels, m.Annotations), m.Name)
	}
	address := m.Spec.ManagementAddress
	if a, err := cloudv1.ParseMachineAddress(address); err == nil && a.Port == cloudv1.DefaultTalosPort {
		address = a.Host
	}
	return cmp.Or(address, m.Name)
}

// DisplayStage returns the stage to show for m. The stored one does not tell an available machine from
// one that is booting, and stays ready after a failure.
func DisplayStage(m *Machine) cloudv1.Stage {
	s := m.Status
	stage := cmp.Or(s.Stage, cloudv1.StageInitializing)
	atRest := stage == cloudv1.StageReady || stage == cloudv1.StageInitializing
	switch {
	case atRest && !s.Connected && s.DisconnectedAt != nil:
		return cloudv1.StageUnreachable
	case stage == cloudv1.StageInitializing && s.Maintenance && !Assigned(m):
		return cloudv1.StageMaintenance
	case stage == cloudv1.StageReady && !s.Ready:
		return cloudv1.StageNotReady
	}
	return stage
}

// slotName returns "<node group>-<index>" for a machine with the given metadata, or "" if it has no slot.
func slotName(labels, annotations map[string]string) string {
	group, index := labels[cloudv1.LabelNodeGroup], annotations[cloudv1.AnnotationSlot]
	if group == "" || index == "" {
		return ""
	}
	return group + "-" + index
}

// HasHardware reports whether m is known to be the observed hardware.
func HasHardware(m *Machine, observed cloudv1.Identity) bool {
	id := m.Status.Hardware.Identity()
	return !id.IsZero() && id.Matches(observed)
}

// SameAddress reports whether two machine addresses are valid and equal.
func SameAddress(x, y string) bool {
	a, errA := cloudv1.ParseMachineAddress(x)
	b, errB := cloudv1.ParseMachineAddress(y)
	return errA == nil && errB == nil && a == b
}

// SetAddress changes the address in spec, and adds the previous one to its former addresses.
func SetAddress(spec *cloudv1.MachineSpec, address string) {
	former := append(slices.Clone(spec.FormerAddresses), spec.ManagementAddress)
	slices.Sort(former)
	spec.FormerAddresses = slices.DeleteFunc(slices.Compact(former), func(a string) bool { return a == address })
	spec.ManagementAddress = address
}

// MoveAddressClaim releases a machine's claim on one address and claims another. Either may be empty.
// It returns [store.ErrClaimed] if another machine has the new one.
func MoveAddressClaim(tx store.Tx, machine, from, to string) error {
	if a, err := cloudv1.ParseMachineAddress(from); err == nil {
		owner, err := tx.Claimed(ClaimMachineAddress, a.String())
		if err == nil && owner == machine {
			err = tx.Release(ClaimMachineAddress, a.String())
		}
		if err != nil && !errors.Is(err, store.ErrNotFound) {
			return err
		}
	}
	if to == "" {
		return nil
	}
	a, err := cloudv1.ParseMachineAddress(to)
	if err != nil {
		return fmt.Errorf("address %q of machine %s: %w", to, machine, err)
	}
	return tx.Claim(ClaimMachineAddress, a.String(), machine)
}

// MoveMachine records that m was found at address. If another machine is registered there, the two
// are assumed to have swapped addresses, and that machine gets the previous address of m.
func MoveMachine(tx store.Tx, m *Machine, address string) error {
	from := m.Spec.ManagementAddress
	to, err := cloudv1.ParseMachineAddress(address)
	if err != nil || SameAddress(from, address) {
		return err
	}
	move := func(m *Machine, address string) error {
		if err := MoveAddressClaim(tx, m.Name, m.Spec.ManagementAddress, address); err != nil {
			return err
		}
		SetAddress(&m.Spec, address)
		if !Assigned(m) {
			m.Spec.FormerAddresses = nil
		}
		return Machines.Update(tx, m)
	}
	owner, err := tx.Claimed(ClaimMachineAddress, to.String())
	if errors.Is(err, store.ErrNotFound) {
		return move(m, address)
	}
	if err != nil {
		return err
	}
	other, err := Machines.Get(tx, owner)
	if err != nil {
		return err
	}
	errRelease := tx.Release(ClaimMachineAddress, to.String())
	errMove := move(m, address)
	errMoveOther := move(other, from)
	return errors.Join(errRelease, errMove, errMoveOther)
}
