package hosts

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// VMs and volumes refer to their host by name. If another machine took the name of a removed host, it would be given their
// shared disks, although nothing has fenced the removed machine off from them.

// removedMachine identifies the machine of a removed host. It is stored only if the host had shared disks.
type removedMachine struct {
	Address     netip.Addr `json:"address"`
	Fingerprint string     `json:"fingerprint"`
}

func removedMachineBlob(name string) string { return "atlas/removed-machines/" + name }

// sharedDisksOn describes the VMs and volumes with shared disks that are assigned to the named host.
func sharedDisksOn(r store.Reader, name string) (users []string, _ error) {
	vms, vmErr := atlas.FindVMs(r, atlas.ByHost, name)
	volumes, volumeErr := atlas.FindVolumes(r, atlas.ByHost, name)
	if err := errors.Join(vmErr, volumeErr); err != nil {
		return nil, fmt.Errorf("list the VMs and volumes of host %s: %w", name, err)
	}
	for _, vm := range vms {
		if vm.Status.SharedDisk {
			users = append(users, "VM "+vm.Name)
		}
	}
	for _, v := range volumes {
		local, err := atlas.TakesHostSpace(r, v)
		if err != nil {
			return nil, fmt.Errorf("examine volume %s: %w", v.Name, err)
		}
		if !local {
			users = append(users, "volume "+v.Name)
		}
	}
	return users, nil
}

// reserveName keeps the name of a host that is being removed for its machine, if it has shared disks.
func reserveName(tx store.Tx, host *atlas.Host) error {
	users, err := sharedDisksOn(tx, host.Name)
	if err != nil || len(users) == 0 {
		return err
	}
	machine := removedMachine{Address: host.Status.Registration.Address, Fingerprint: host.Status.Certificate.Fingerprint}
	data, _ := json.Marshal(machine) // plain data, always encodable
	return tx.PutBlob(removedMachineBlob(host.Name), data)
}

// claimName ends the reservation of a name. It returns a conflict if the joining machine has neither the address nor the
// key of the removed one, and shared disks are still assigned to the name.
func claimName(tx store.Tx, name string, address netip.Addr, fingerprint string) error {
	data, err := tx.Blob(removedMachineBlob(name))
	if errors.Is(err, store.ErrNotFound) {
		return nil
	}
	var removed removedMachine
	if err == nil {
		err = json.Unmarshal(data, &removed)
	}
	if err != nil {
		return fmt.Errorf("read the identity of removed host %s: %w", name, err)
	}
	users, err := sharedDisksOn(tx, name)
	if err != nil {
		return err
	}
	sameMachine := address == removed.Address || fingerprint == removed.Fingerprint
	if len(users) > 0 && !sameMachine {
		return rest.Conflict("the removed host %q, which had the address %s, may still be using the shared disks of %s; "+
			"choose another name, have them fail over, or power that host off and delete them", name, removed.Address, atlas.Abbreviate(users, 10))
	}
	return tx.DeleteBlob(removedMachineBlob(name))
}
