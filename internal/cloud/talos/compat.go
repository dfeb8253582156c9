package talos

import (
	"fmt"
	"slices"

	"github.com/siderolabs/talos/pkg/machinery/config"
)

// The Talos machinery library validates a configuration as Talos 1.13 does. This file adjusts that
// validation for machines that run earlier versions.

var kindsSince113 = []string{
	"BlackholeRouteConfig", "EnvironmentConfig", "ExternalVolumeConfig", "ImageVerificationConfig",
	"KubeSpanConfig", "RoutingRuleConfig", "TCPProbeConfig", "VRFConfig",
}

func before113(talosVersion string) bool {
	contract, err := parseContract(talosVersion)
	return err == nil && config.TalosVersion1_13.Greater(contract)
}

// checkKinds rejects documents that machines of the given version would not recognize.
func checkKinds(cfg config.Provider, talosVersion string) error {
	for _, doc := range cfg.Documents() {
		if slices.Contains(kindsSince113, doc.Kind()) && before113(talosVersion) {
			return fmt.Errorf("kind %s requires Talos 1.13, not %s", doc.Kind(), talosVersion)
		}
	}
	return nil
}

// asValidatedBy returns cfg without the settings that only later versions object to. Before 1.13,
// disabling the host's DNS also disabled forwarding to it.
func asValidatedBy(talosVersion string, cfg config.Provider) config.Provider {
	raw := cfg.RawV1Alpha1()
	if raw == nil || raw.MachineConfig == nil || raw.MachineConfig.MachineFeatures == nil {
		return cfg
	}
	if cfg.Machine().Features().HostDNS().Enabled() || !before113(talosVersion) {
		return cfg
	}
	cfg = cfg.Clone()
	cfg.RawV1Alpha1().MachineConfig.MachineFeatures.HostDNSSupport = nil
	return cfg
}
