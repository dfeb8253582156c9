package linux

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
)

// Finding is the result of one host capability check.
type Finding struct {
	Name    string
	Verdict string
	Detail  string
}

// Values of Finding.Verdict.
const (
	OK   = "ok"
	Warn = "warn"
	Fail = "fail"
)

// finding returns a Finding that fails if err is not nil.
func finding(name, detail string, err error) Finding {
	if err != nil {
		return Finding{name, Fail, strings.TrimPrefix(detail+": "+err.Error(), ": ")}
	}
	return Finding{name, OK, detail}
}

// Check tests the host's network features in a temporary namespace, and inspects the uplink and the
// host's firewall. See Config for the arguments.
func Check(ctx context.Context, prefix, uplink string) []Finding {
	ns, err := temporaryNamespace()
	all := []Finding{finding("namespaces", "one network namespace per VM", err)}
	if err != nil {
		return all
	}
	defer ns.close()
	for _, try := range []func(*namespace) Finding{checkTap, checkVeth, checkTables, checkEpochFilters, checkInterlock, checkLimits, checkWireGuard} {
		all = append(all, try(ns))
	}
	host, err := openNamespace(selfNamespace)
	if err != nil {
		return append(all, finding("uplink", "", err))
	}
	defer host.close()
	return slices.Concat(all, checkUplink(host, uplink), checkFirewall(ctx, host, names{prefix}))
}

func checkTap(ns *namespace) Finding {
	return finding("tap devices", "create and open", ns.do(func() error { return createTap(tapName, 0) }))
}

func checkVeth(ns *namespace) Finding {
	return finding("veth pairs", "create veth", ns.do(func() error {
		attrs := netlink.NewLinkAttrs()
		attrs.Name = innerName
		attrs.Group = 1
		pair := netlink.NewVeth(attrs)
		pair.PeerName = "other"
		return netlink.LinkAdd(pair)
	}))
}

func checkTables(ns *namespace) Finding {
	host := hostRules{Uplinks: []string{"eth0"}, Public: map[string]netip.Addr{"fh1": netip.MustParseAddr("192.0.2.1")}}
	all := netip.PrefixFrom(netip.IPv4Unspecified(), 0)
	guest := guestRules{MAC: "52:54:00:00:00:01", Link4: names{}.link4(1), Link6: names{}.link6(1), Mesh: []netip.Prefix{network.PrivateIPv4, network.PrivateIPv6}}
	guest.Spec = metalv1.NetworkSpec{Egress: metalv1.EgressUplink, PublicIPv4: netip.MustParseAddr("192.0.2.1"), PublicMbps: 1}
	guest.Spec.Firewall = metalv1.Firewall{Enabled: true, Ingress: []metalv1.FirewallRule{{Protocol: "tcp", Ports: "1-2", Prefixes: []netip.Prefix{all}}}}
	var digest [sha256.Size]byte
	_, err := ns.ensureTable("host", nil, digest, host.build)
	if err == nil {
		_, err = ns.ensureTable("guest", nil, digest, guest.build)
	}
	return finding("nftables", "load host and guest rules", err)
}

func checkEpochFilters(*namespace) Finding {
	var filters epochFilters
	defer filters.close()
	return finding("failover rules", "BPF tc filters with a map", filters.load())
}

func checkInterlock(ns *namespace) Finding {
	const name, detail = "interlock", "BPF tc filters and routing rules"
	v, err := ns.view()
	if err != nil {
		return finding(name, detail, err)
	}
	defer v.Close()
	i, err := loadInterlock(names{})
	if err != nil {
		return finding(name, detail, err)
	}
	defer i.close()
	return finding(name, detail, errors.Join(i.ensureFilters(v, v.links["lo"]), v.ensureBlackhole(names{}.uncheckedMark())))
}

func checkLimits(ns *namespace) Finding {
	const name = "rate limits"
	v, err := ns.view()
	if err != nil {
		return finding(name, "", err)
	}
	defer v.Close()
	link, ok := v.links[tapName]
	if !ok {
		return finding(name, "", errors.New("no tap device to test with"))
	}
	if err := v.ensureLimits(link, 10, 20); err != nil {
		return Finding{name, Warn, fmt.Sprintf("sch_htb is unavailable, so VMs with rate limits cannot start: %v", err)}
	}
	return finding(name, "tc htb", nil)
}

func checkWireGuard(ns *namespace) Finding {
	const name = "WireGuard"
	err := ns.do(func() error {
		attrs := netlink.NewLinkAttrs()
		attrs.Name = "wg0"
		return netlink.LinkAdd(&netlink.Wireguard{LinkAttrs: attrs})
	})
	if errors.Is(err, unix.EOPNOTSUPP) {
		return Finding{name, Warn, "no kernel support; using the userspace implementation"}
	}
	return finding(name, "in the kernel", err)
}

func checkUplink(host *namespace, uplink string) []Finding {
	v, err := host.view()
	if err != nil {
		return []Finding{finding("uplink", "", err)}
	}
	defer v.Close()
	s := shared{network: &Network{Uplink: uplink}, view: v}
	info := s.inspect()
	up := finding("uplink", fmt.Sprintf("%s, MTU %d", strings.Join(info.uplinks, ", "), info.mtu), nil)
	switch {
	case uplink != "" && v.index(uplink) == 0:
		up = finding("uplink", "", fmt.Errorf("interface %s not found: check uplink in the configuration", uplink))
	case len(info.uplinks) == 0:
		up = Finding{"uplink", Warn, "no default route, so VMs can reach only the mesh: set uplink in the configuration"}
	}
	for _, name := range info.uplinks {
		link, exists := v.links[name]
		if !exists {
			continue
		}
		if err := v.checkRoomForFilters(link); err != nil {
			up = Finding{"uplink", Warn, fmt.Sprintf("VMs that boot from Ceph cannot have a public address: %v", err)}
		}
	}
	ipv6 := finding("IPv6", "NAT through the uplink", nil)
	if _, err := os.Stat(filepath.Join(sysctlDir, "ipv6")); err != nil {
		ipv6 = finding("IPv6", "", errors.New("disabled in the kernel but required by VMs"))
	} else if !info.ipv6 {
		ipv6 = Finding{"IPv6", Warn, "between VMs only: the host has no default route"}
	}
	forwarding := finding("forwarding", "on", nil)
	for _, name := range []string{"ipv4/ip_forward", "ipv6/conf/all/forwarding"} {
		if b, err := os.ReadFile(filepath.Join(sysctlDir, name)); err == nil && strings.TrimSpace(string(b)) != "1" {
			forwarding.Detail = "off; enabled with the first VM (IPv4 on VM interfaces and the uplink, IPv6 globally)"
		}
	}
	return []Finding{up, ipv6, forwarding}
}
