package talos

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/siderolabs/talos/pkg/machinery/config"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/publishers"
)

// A machine's first configuration is parsed and validated by the Talos that it has booted, and not by the
// one that it will install. This file predicts whether that succeeds.

// additions lists the documents and fields that earlier versions reject. Those of 1.10 count as 1.11.
var additions = []struct {
	since *config.VersionContract
	names []string
}{
	{config.TalosVersion1_13, append([]string{"kubeNetworkPoliciesEnabled", "disableAccessTime", "strictCgroupClassOrdering"}, kindsSince113...)},
	{config.TalosVersion1_12, []string{
		"BondConfig", "BridgeConfig", "DHCPv4Config", "DHCPv6Config", "DummyLinkConfig", "HCloudVIPConfig", "HostnameConfig",
		"Layer2VIPConfig", "LinkAliasConfig", "LinkConfig", "OOMConfig", "RegistryAuthConfig", "RegistryMirrorConfig",
		"RegistryTLSConfig", "ResolverConfig", "StaticHostConfig", "TimeSyncConfig", "VLANConfig", "WireguardConfig",
		"excludeAdvertisedNetworks", "grubUseUKICmdline", "volumeType", "wakeOnLan",
	}},
	{config.TalosVersion1_11, []string{"EthernetConfig", "PCIDriverRebindConfig", "VolumeConfig", "ZswapConfig"}},
}

// mediaPolicy is what the check of a machine's boot media needs to know about its node group.
type mediaPolicy struct {
	input   ConfigInput
	objects []*cloud.ConfigPatch
	group   string
}

// Media returns the build from which new machines should boot. If the policy leaves the schematic to
// them, it is that of the first member that has one.
func (p InstallPolicy) Media(members []*cloud.Machine) publishers.TalosBuild {
	schematic := cmp.Or(schematicOf(p.Image), p.Schematic)
	for _, m := range members {
		schematic = cmp.Or(schematic, m.Status.Schematic.ID)
	}
	return publishers.TalosBuild{Version: p.TalosVersion, Schematic: cmp.Or(schematic, publishers.PlainSchematic)}
}

// mediaProblem returns why m cannot join from the Talos that it has booted, and what to do, or "".
func (p InstallPolicy) mediaProblem(m *cloud.Machine) string {
	if problem := cloud.OverlayProblem(m); problem != "" && p.Customized {
		return problem
	}
	booted := strings.TrimPrefix(m.Status.TalosVersion, "v")
	objection := p.objection(booted, m)
	if objection == "" || !m.Status.Maintenance {
		return ""
	}
	action := "boot it"
	if isInstalled(m) {
		action = "wipe its system disk and boot it"
	}
	return fmt.Sprintf("the machine has booted Talos %s, which %s; %s from the Talos %s media that 'freehold boot-media %s --node-group %s' shows",
		booted, objection, action, p.TalosVersion, p.media.input.Cluster, p.media.group)
}

// CheckDiskImage returns an error if a new instance could not join from a disk image of the given version.
func (p InstallPolicy) CheckDiskImage(version string) error {
	var m cloud.Machine
	m.Status.Hardware.BlockDevices = []cloudv1.BlockDevice{{SystemDisk: true}}
	if objection := p.objection(version, &m); objection != "" {
		return fmt.Errorf("the image has Talos %s, which %s", version, objection)
	}
	return nil
}

// objection returns what prevents the booted version from starting m, or "".
func (p InstallPolicy) objection(booted string, m *cloud.Machine) string {
	in := p.media.input
	understood, err := config.ParseContractFromVersion(booted)
	otherMinor := OlderMinor(booted, p.TalosVersion) || OlderMinor(p.TalosVersion, booted)
	if err != nil || !otherMinor {
		return ""
	}
	// Talos 1.12 was the last to add something to the generated configuration.
	if p.network.contract.Greater(understood) && config.TalosVersion1_12.Greater(understood) {
		return "cannot read the configuration of Talos " + p.TalosVersion
	}
	patches := slices.Concat(in.Patches, p.Patches(m), cloud.MachinePatches(p.media.objects, m))
	for _, added := range additions {
		for _, name := range added.names {
			if OlderMinor(booted, p.TalosVersion) && added.since.Greater(understood) && mentions(patches, name) {
				return "does not know " + name
			}
		}
	}
	// A release that is newer than this build may well work, so leave the decision to it.
	if !understood.Greater(newestContract) && CheckSupported(booted, in.KubernetesVersion) != nil {
		return "does not support Kubernetes " + in.KubernetesVersion
	}
	// An installed Talos does not run the installer, so it has to be upgraded after it has joined.
	if isInstalled(m) && CheckTalosUpgrade(booted, p.TalosVersion) != nil {
		return "cannot be changed to " + p.TalosVersion + " in one step"
	}
	return ""
}

func isInstalled(m *cloud.Machine) bool {
	return slices.ContainsFunc(m.Status.Hardware.BlockDevices, func(d cloudv1.BlockDevice) bool { return d.SystemDisk })
}
