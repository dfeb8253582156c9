package talos

import (
	"net/netip"

	"github.com/siderolabs/talos/pkg/machinery/config"
	configdoc "github.com/siderolabs/talos/pkg/machinery/config/config"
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
	for _, p := range staticPrefixes(cfg) {
		out = append(out, p.Addr())
	}
	return out
}

func staticPrefixes(cfg config.Provider) (out []netip.Prefix) {
	add := func(addresses []string) {
		for _, text := range addresses {
			if p, err := netip.ParsePrefix(text); err == nil {
				out = append(out, p)
			} else if a, err := netip.ParseAddr(text); err == nil {
				out = append(out, netip.PrefixFrom(a, a.BitLen()))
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
			out = append(out, a.Address())
		}
	}
	return out
}

// MovesMachine reports whether replacing the configuration of the machine at host takes an address
// from it: a static one, or the DHCP lease that its first static address replaces.
func MovesMachine(from, to config.Provider, host string) bool {
	before, after := staticAddresses(from), staticAddresses(to)
	for a := range before {
		if after[a] == "" {
			return true
		}
	}
	current, _ := netip.ParseAddr(host)
	return len(before) == 0 && len(after) > 0 && after[current] == ""
}

// VirtualIPs returns the shared addresses in cfg.
func VirtualIPs(cfg config.Provider) (out []netip.Addr) {
	add := func(vip configdoc.VIPConfig) {
		if vip == nil {
			return
		}
		if a, err := netip.ParseAddr(vip.IP()); err == nil {
			out = append(out, a)
		}
	}
	for _, device := range cfg.Machine().Network().Devices() {
		add(device.VIPConfig())
		for _, vlan := range device.Vlans() {
			add(vlan.VIPConfig())
		}
	}
	for _, doc := range cfg.NetworkVirtualIPConfigs() {
		out = append(out, doc.VIP())
	}
	return out
}
