package talosim

import (
	"fmt"
	"slices"
	"strings"

	"github.com/siderolabs/talos/pkg/machinery/config"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"freehold.dev/freehold/internal/cloud/talos"
)

// kindsSince maps a minor version of Talos to the documents that its configuration schema added.
var kindsSince = map[int][]string{
	12: {
		"BondConfig", "BridgeConfig", "DHCPv4Config", "DHCPv6Config", "DummyLinkConfig", "HCloudVIPConfig", "HostnameConfig",
		"Layer2VIPConfig", "LinkAliasConfig", "LinkConfig", "OOMConfig", "RegistryAuthConfig", "RegistryMirrorConfig",
		"RegistryTLSConfig", "ResolverConfig", "StaticHostConfig", "TimeSyncConfig", "VLANConfig", "WireguardConfig",
	},
	13: {
		"BlackholeRouteConfig", "EnvironmentConfig", "ExternalVolumeConfig", "ImageVerificationConfig",
		"KubeSpanConfig", "RoutingRuleConfig", "TCPProbeConfig", "VRFConfig",
	},
}

// checkRelease rejects what the given release would reject, although the newer Talos library accepts it.
func checkRelease(cfg config.Provider, version string) error {
	release, err := config.ParseContractFromVersion(version)
	if err != nil {
		return fmt.Errorf("parse the running version: %w", err)
	}
	for _, doc := range cfg.Documents() {
		for minor, kinds := range kindsSince {
			if release.Minor < minor && slices.Contains(kinds, doc.Kind()) {
				return status.Errorf(codes.InvalidArgument, "failed to parse config: %q %q: not registered", doc.Kind(), doc.APIVersion())
			}
		}
	}
	machine := cfg.RawV1Alpha1().MachineConfig
	if release.Minor < 12 && machine.MachineInstall != nil && machine.MachineInstall.InstallGrubUseUKICmdline != nil {
		return status.Error(codes.InvalidArgument, "failed to parse config: unknown keys found during decoding: machine.install.grubUseUKICmdline")
	}
	kubelet := talos.Release(talos.VersionOf(cfg.Machine().Kubelet().Image()))
	if kubelet == "" || (release.Minor != 11 && release.Minor != 12) {
		return nil // Earlier releases are not known to check it, and the library does so for its own.
	}
	if err := talos.CheckSupported(strings.TrimPrefix(version, "v"), kubelet); err != nil {
		return status.Errorf(codes.InvalidArgument, "runtime configuration validation failed: kubelet image is not valid: %s", err)
	}
	return nil
}
