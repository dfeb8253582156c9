package talos

import (
	"cmp"
	"errors"
	"net/netip"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
)

// MachinePolicy is the [InstallPolicy] of a node group as amended by the patches of one machine.
type MachinePolicy struct {
	InstallPolicy
	// Settings are empty if the machine has no patches of its own, or if they are invalid.
	Settings cloud.ConfigSettings

	setsDisk bool
	err      error
}

// WithPatches returns the policy of a machine that has the given patches. group is the input of p.
func (p InstallPolicy) WithPatches(group ConfigInput, patches []string) MachinePolicy {
	out := MachinePolicy{InstallPolicy: p}
	if len(patches) == 0 {
		return out
	}
	in := group
	in.Patches = slices.Concat(group.Patches, patches)
	own, errInstall := PatchedInstall(in)
	shared, errShared := SettingsOf(group)
	settings, errSettings := SettingsOf(in)
	out.err = cmp.Or(CheckConfig(in), errInstall, errShared, errSettings, settings.CheckShared(shared))
	if out.err != nil {
		return out
	}
	out.Settings = settings
	out.setsDisk = own.Disk != p.Disk || own.DiskSelector != p.DiskSelector
	out.Disk, out.DiskSelector, out.network = own.Disk, own.DiskSelector, own.network
	return out
}

// Check returns an error if m must not be installed with its patches.
func (p MachinePolicy) Check(m *cloud.Machine) error {
	own := cloud.SettingsOf(m)
	override := cmp.Or(m.Spec.InstallDisk, own.Entry.InstallDisk)
	if p.setsDisk && override != "" && (p.DiskSelector || override != p.Disk) {
		return errors.New("they choose an install disk, and so does installDisk; remove one of the two")
	}
	return cmp.Or(p.err, p.Settings.CheckOverlap(own))
}

// Choose is like [InstallPolicy.Choose], and also predicts the address to which the patches move m.
func (p MachinePolicy) Choose(m *cloud.Machine) cloudv1.Install {
	install := p.InstallPolicy.Choose(m)
	install.Address = ""
	current, _ := netip.ParseAddr(cloud.HostOf(m))
	if p.Settings.Addresses[current] != "" {
		return install
	}
	for _, static := range p.network.static {
		if static.Contains(current) && p.Settings.Addresses[static.Addr()] != "" {
			install.Address = cmp.Or(install.Address, static.Addr().String())
		}
	}
	return install
}
