package talos

import (
	"net/netip"

	"github.com/siderolabs/talos/pkg/machinery/config"
)

// StaticAddressesOf is like [StaticAddresses] for a YAML machine configuration.
func StaticAddressesOf(text []byte) ([]netip.Addr, error) {
	cfg, err := load(text)
	if err != nil {
		return nil, err
	}
	return StaticAddresses(cfg), nil
}

// StaticAddresses returns the addresses that cfg assigns to links and VLANs, without virtual IPs.
func StaticAddresses(cfg config.Provider) (out []netip.Addr) {
	add := func(addresses []string) {
		for _, text := range addresses {
			if p, err := netip.ParsePrefix(text); err == nil {
				out = append(out, p.Addr())
			} else if a, err := netip.ParseAddr(text); err == nil {
				out = append(out, a)
			}
		}
	}
	for _, device := range cfg.Machine().Network().Devices() {
		add(device.Addresses())
		for _, vlan := range device.Vlans() {
			add(vlan.Addresses())
		}
	}
	for _, link := range cfg.NetworkCommonLinkConfigs() {
		for _, a := range link.Addresses() {
			out = append(out, a.Address().Addr())
		}
	}
	return out
}
