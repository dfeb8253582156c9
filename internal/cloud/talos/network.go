package talos

import (
	"net/netip"
	"slices"

	"github.com/siderolabs/talos/pkg/machinery/config"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// networkPolicy holds the facts about a node group's configuration that determine how a machine's
// network settings are written as patches.
type networkPolicy struct {
	contract *config.VersionContract
	// Talos rejects a v1alpha1 field if the document that replaces it is present.
	hostnameDocument, resolverDocument bool
	static                             []netip.Prefix
	// stacked is true if there are bonds, bridges or VLANs, which maintenance mode does not show.
	stacked bool
}

func networkPolicyOf(cfg config.Provider, contract *config.VersionContract) networkPolicy {
	n := networkPolicy{contract: contract, static: staticPrefixes(cfg)}
	for _, doc := range cfg.Documents() {
		switch doc.Kind() {
		case "HostnameConfig":
			n.hostnameDocument = true
		case "ResolverConfig":
			n.resolverDocument = true
		case "BondConfig", "BridgeConfig", "VLANConfig":
			n.stacked = true
		}
	}
	for _, d := range cfg.Machine().Network().Devices() {
		n.stacked = n.stacked || d.Bond() != nil || d.Bridge() != nil || len(d.Vlans()) > 0
	}
	return n
}

// patches returns the patches for a machine's settings. It prefers the v1alpha1 fields, which every
// supported version accepts, and which unlike a LinkConfig leave DHCP running on the other links.
func (n networkPolicy) patches(s *cloudv1.ResolvedSettings) (patches []string) {
	if s == nil {
		return nil
	}
	document := func(kind string, fields object) {
		fields["apiVersion"] = "v1alpha1"
		fields["kind"] = kind
		patches = append(patches, patchOf(fields))
	}
	e := s.Entry
	network := object{}
	if e.Hostname != "" && n.hostnameDocument {
		document("HostnameConfig", object{"auto": "off", "hostname": e.Hostname})
	} else if e.Hostname != "" {
		network["hostname"] = e.Hostname
	}
	if len(e.Nameservers) > 0 && n.resolverDocument {
		var servers []object
		for _, address := range e.Nameservers {
			servers = append(servers, object{"address": address})
		}
		document("ResolverConfig", object{"nameservers": servers})
	} else if len(e.Nameservers) > 0 {
		network["nameservers"] = e.Nameservers
	}
	if e.Address == "" && s.VIP != "" && n.contract.MultidocNetworkConfigSupported() {
		// A v1alpha1 interface would change the DHCP client identifier, and perhaps the lease.
		document("Layer2VIPConfig", object{"name": s.VIP, "link": s.Link})
	} else if e.Address != "" || s.VIP != "" {
		network["interfaces"] = []object{n.device(s)}
	}
	if len(network) > 0 {
		patches = append(patches, patchOf(object{"machine": object{"network": network}}))
	}
	return patches
}

func (n networkPolicy) device(s *cloudv1.ResolvedSettings) object {
	device := object{"interface": s.Link}
	if s.MAC != "" {
		// Select the link by MAC address, because its name can change with the kernel or its arguments.
		selector := object{"hardwareAddr": s.MAC}
		if n.contract.Greater(config.TalosVersion1_6) {
			selector["physical"] = true // A VLAN has the MAC address of its parent.
		}
		device = object{"deviceSelector": selector}
	}
	address, _ := netip.ParsePrefix(s.Entry.Address)
	vip, _ := netip.ParseAddr(s.VIP)
	if address.IsValid() {
		device["addresses"] = []string{s.Entry.Address}
	}
	if gateway := s.Entry.Gateway; gateway != "" && address.Addr().Is4() {
		device["routes"] = []object{{"network": "0.0.0.0/0", "gateway": gateway}}
	} else if gateway != "" {
		device["routes"] = []object{{"network": "::/0", "gateway": gateway}}
	}
	if vip.IsValid() {
		device["vip"] = object{"ip": s.VIP}
	}
	// Talos stops its default DHCP client on a link that is configured explicitly. Keep DHCP, unless the
	// entry has a static IPv4 address or the group has a static address in the VIP's network.
	if !address.Addr().Is4() && !slices.ContainsFunc(n.static, func(p netip.Prefix) bool { return p.Contains(vip) }) {
		device["dhcp"] = true
	}
	return device
}

// problem returns why settings cannot be used for a machine in maintenance mode, or "".
func (n networkPolicy) problem(s *cloudv1.ResolvedSettings) string {
	if s != nil && s.Link != "" && s.Entry.Link == "" && n.stacked {
		return "a patch adds bonds, bridges or VLANs, so set link in the machine's entry in the node group's spec.machines"
	}
	return ""
}
