package talos

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/siderolabs/talos/pkg/machinery/config"
	configdoc "github.com/siderolabs/talos/pkg/machinery/config/config"
	"github.com/siderolabs/talos/pkg/machinery/nethelpers"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// The errors of [Running.CheckChange].
var (
	// ErrUnsafeChange means that a configuration would orphan a machine's data or cut it off from its cluster.
	ErrUnsafeChange = errors.New("unsafe change")
	// ErrDowngrade means that a configuration has an earlier minor version of Kubernetes.
	ErrDowngrade = errors.New("unsafe downgrade")
)

// Running is what was observed of a configured machine.
type Running struct {
	Config config.Provider
	// Hostname and Domain are those in effect, whether they come from Config, the platform or DHCP.
	// A machine to which none of them gives a name has no Node.
	Hostname, Domain string
	// PeerAddresses maps the addresses of the tenant's other machines to descriptions of those machines.
	PeerAddresses map[string]string
}

// CheckChange returns an error if the machine must not be given the YAML configuration in text. It
// returns ErrDowngrade only if there is no other objection.
func (r Running) CheckChange(text []byte) error {
	next, err := load(text)
	if err != nil {
		return err
	}
	if r.Config.Machine() == nil || next.Machine() == nil {
		return nil
	}
	if r.Hostname != "" && r.renamedBy(next) {
		return fmt.Errorf("%w: the machine would lose the name %s, which would orphan its Node and local volumes; "+
			"set that hostname again, or delete the machine so that it is reinstalled", ErrUnsafeChange, r.Hostname)
	}
	if setting := changedMembership(r.Config, next); setting != "" {
		return fmt.Errorf("%w: the machine's %s would change; change it back, or delete the machine so that it is reinstalled", ErrUnsafeChange, setting)
	}
	for _, a := range addedAddresses(r.Config, next) {
		if peer, ok := r.PeerAddresses[a.String()]; ok {
			return fmt.Errorf("%w: %s still has the address %s; revert this change until that machine has given it up", ErrUnsafeChange, peer, a)
		}
	}
	wanted := kubernetesVersions(next)
	for i, running := range kubernetesVersions(r.Config) {
		if OlderMinor(wanted[i], running) {
			return fmt.Errorf("%w: the machine runs Kubernetes %s, whose data %s may be unable to read; set kubernetesVersion to %[2]s",
				ErrDowngrade, running, wanted[i])
		}
	}
	return nil
}

// Lowered returns the latest Kubernetes version on the machine that the YAML configuration in text
// replaces with an earlier one, or "" if there is none.
func (r Running) Lowered(text []byte) (lowered string, _ error) {
	next, err := load(text)
	if err != nil || r.Config.Machine() == nil || next.Machine() == nil {
		return "", err
	}
	wanted := kubernetesVersions(next)
	for i, running := range kubernetesVersions(r.Config) {
		if i < len(wanted) && Older(wanted[i], running) && !Older(running, lowered) {
			lowered = running
		}
	}
	return lowered, nil
}

// kubernetesVersions returns the version of the kubelet and, on a control plane, of the API server.
func kubernetesVersions(cfg config.Provider) []string {
	list := []string{VersionOf(cfg.Machine().Kubelet().Image())}
	if cfg.Machine().Type().IsControlPlane() {
		list = append(list, VersionOf(cfg.Cluster().APIServer().Image()))
	}
	return list
}

// renamedBy reports whether next would register the machine under another Node name.
func (r Running) renamedBy(next config.Provider) bool {
	oldKubelet, newKubelet := r.Config.Machine().Kubelet(), next.Machine().Kubelet()
	if !slices.Equal(oldKubelet.ExtraArgs()["hostname-override"], newKubelet.ExtraArgs()["hostname-override"]) {
		return true
	}
	oldName, oldMode := hostnameOf(r.Config)
	newName, newMode := hostnameOf(next)
	if newName == "" {
		// The name comes from DHCP or the platform, or else Talos generates it.
		generated := strings.HasPrefix(r.Hostname, "talos-")
		qualifierChanges := r.Domain != "" && oldKubelet.RegisterWithFQDN() != newKubelet.RegisterWithFQDN()
		return oldName != "" || (generated && oldMode != newMode) || qualifierChanges
	}
	nodeName := func(host, domain string, qualified bool) string {
		if qualified && domain != "" {
			return host + "." + domain
		}
		return host
	}
	host, domain, _ := strings.Cut(newName, ".")
	return !strings.EqualFold(nodeName(r.Hostname, r.Domain, oldKubelet.RegisterWithFQDN()), nodeName(host, domain, newKubelet.RegisterWithFQDN()))
}

func hostnameOf(cfg config.Provider) (static string, mode nethelpers.AutoHostnameKind) {
	if h := cfg.NetworkHostnameConfig(); h != nil {
		return h.Hostname(), h.AutoHostname()
	}
	return "", nethelpers.AutoHostnameKindAddr
}

// changedMembership names a setting that ties a machine to its cluster and differs in next, or
// returns "".
func changedMembership(current, next config.Provider) string {
	oldNetwork, newNetwork := current.Cluster().Network(), next.Cluster().Network()
	switch {
	case current.Machine().Type().IsControlPlane() != next.Machine().Type().IsControlPlane():
		return "role"
	case !slices.Equal(oldNetwork.PodCIDRs(), newNetwork.PodCIDRs()):
		return "pod network"
	case !slices.Equal(oldNetwork.ServiceCIDRs(), newNetwork.ServiceCIDRs()):
		return "service network"
	case oldNetwork.DNSDomain() != newNetwork.DNSDomain():
		return "cluster DNS domain"
	}
	return ""
}

// AddressChange divides a machine's addresses, including virtual IPs, by whether a new configuration keeps them.
type AddressChange struct {
	Kept, Dropped []netip.Addr
}

// CompareAddresses returns what the YAML configuration in text does to a machine that runs current and
// reports the given links. Leases count as dropped if DHCP ends, or may be replaced by a new static address.
func CompareAddresses(current config.Provider, text []byte, links []cloudv1.Link) (change AddressChange, _ error) {
	next, err := load(text)
	if err != nil {
		return change, err
	}
	if current.Machine() == nil || next.Machine() == nil {
		return change, nil
	}
	before := slices.Concat(StaticAddresses(current), VirtualIPs(current))
	after := slices.Concat(StaticAddresses(next), VirtualIPs(next))
	addsStatic := len(addedAddresses(current, next)) > 0
	var leases []netip.Addr
	for _, link := range links {
		endsDHCP := dhcpClients(next, link.Name) < dhcpClients(current, link.Name)
		for _, address := range link.Addresses {
			prefix, err := netip.ParsePrefix(address)
			if err != nil || slices.Contains(before, prefix.Addr()) {
				continue
			}
			leases = append(leases, prefix.Addr())
			if !endsDHCP && !addsStatic {
				after = append(after, prefix.Addr())
			}
		}
	}
	for _, a := range slices.Concat(before, leases) {
		if slices.Contains(after, a) {
			change.Kept = append(change.Kept, a)
		} else {
			change.Dropped = append(change.Dropped, a)
		}
	}
	return change, nil
}

// addedAddresses returns the sorted static addresses that only next has, except those that machines may share.
func addedAddresses(current, next config.Provider) []netip.Addr {
	before := staticAddresses(current)
	after := slices.SortedFunc(maps.Keys(staticAddresses(next)), netip.Addr.Compare)
	return slices.DeleteFunc(after, func(a netip.Addr) bool { return before[a] != "" })
}

// dhcpClients counts the DHCP clients in cfg that may run on the named link. It assumes that every
// selector and alias matches. By default, Talos runs one on each link that is not configured.
func dhcpClients(cfg config.Provider, link string) (count int) {
	byDefault := cfg.RunDefaultDHCPOperators()
	for _, device := range cfg.Machine().Network().Devices() {
		if device.Interface() == link || device.Selector() != nil {
			byDefault = false
			if device.DHCP() {
				count++
			}
		}
		for _, vlan := range device.Vlans() {
			if vlan.DHCP() && strings.HasSuffix(link, fmt.Sprintf(".%d", vlan.ID())) {
				count++
			}
		}
	}
	for _, client := range cfg.NetworkDHCPv4Configs() {
		isAlias := slices.ContainsFunc(cfg.NetworkLinkAliasConfigs(), func(a configdoc.NetworkLinkAliasConfig) bool { return a.Name() == client.Name() })
		if client.Name() == link || isAlias {
			count++
		}
	}
	if byDefault {
		count++
	}
	return count
}
