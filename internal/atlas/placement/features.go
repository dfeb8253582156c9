package placement

import (
	"fmt"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/store"
)

// Needs lists the optional hardware that a VM requires of its host.
type Needs struct {
	UEFI, SecureBoot, TPM bool
	Networks              []atlasv1.NetworkSpec
}

// needsOf returns a [*NoFitError] if a network of vm does not exist.
func needsOf(r store.Reader, vm *atlas.VM) (Needs, error) {
	h := atlas.HardwareOf(vm)
	needs := Needs{UEFI: h.Firmware == string(metalv1.FirmwareUEFI), SecureBoot: h.SecureBoot, TPM: h.TPM}
	for _, nic := range vm.Spec.NICs {
		network, err := atlas.Lookup(r, atlas.Networks, nic.Network)
		if err != nil {
			return needs, fmt.Errorf("get network %s: %w", nic.Network, err)
		}
		if network == nil {
			return needs, &NoFitError{atlas.MissingNetwork(nic.Network)}
		}
		needs.Networks = append(needs.Networks, network.Spec)
	}
	return needs, nil
}

// Unmet returns why a host with the given features does not meet n, or "".
func (n *Needs) Unmet(features atlasv1.HostFeatures) string {
	switch {
	case n.SecureBoot && !features.SecureBoot:
		return "has no firmware with Secure Boot keys"
	case n.UEFI && !features.UEFI:
		return "has no UEFI firmware"
	case n.TPM && !features.TPM:
		return "offers no TPM"
	}
	for _, network := range n.Networks {
		if obstacle := atlas.BridgeObstacle(features, network); obstacle != "" {
			return obstacle
		}
	}
	return ""
}
