package cloud

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// StaticHost returns the static address in e without its prefix length, or "".
func StaticHost(e cloudv1.MachineSettings) string {
	p, err := netip.ParsePrefix(e.Address)
	if err != nil {
		return ""
	}
	return p.Addr().String()
}

// SettingsOf returns the stored settings of m, or the zero value.
func SettingsOf(m *Machine) cloudv1.ResolvedSettings {
	if m.Status.Settings == nil {
		return cloudv1.ResolvedSettings{}
	}
	return *m.Status.Settings
}

// HostOf returns the host of the management address of m, or "" if it is invalid.
func HostOf(m *Machine) string {
	a, _ := cloudv1.ParseMachineAddress(m.Spec.ManagementAddress)
	return a.Host
}

// ConfiguredHost returns the host at which m is reached once it is configured, or "" if it is invalid.
func ConfiguredHost(m *Machine) string {
	var patched string
	if m.Status.Install != nil && m.Status.ConfigDigest == "" {
		patched = m.Status.Install.Address
	}
	return cmp.Or(StaticHost(SettingsOf(m).Entry), patched, HostOf(m))
}

// hasID reports whether id is the name, the firmware UUID or a MAC address of m.
func hasID(m *Machine, id string) bool {
	equal := func(own string) bool { return strings.EqualFold(own, id) }
	return equal(m.Name) || equal(m.Status.Hardware.UUID) || slices.ContainsFunc(m.Status.Hardware.MACAddresses, equal)
}

// matchers are the ways in which a machine can match an entry, strongest first. The first one keeps an
// entry with the machine that already has it, so that swapped DHCP leases do not swap settings. The
// last three are those of [MatchAddresses].
var matchers = []func(m *Machine, match string) bool{
	func(m *Machine, match string) bool { return SettingsOf(m).Entry.Match == match },
	hasID,
	wasListedAs,
	HasAddress,
	IsListedAs,
}

// Matches reports whether e could be the entry of m.
func Matches(e cloudv1.MachineSettings, m *Machine) bool {
	return slices.ContainsFunc(matchers, func(matches func(*Machine, string) bool) bool { return matches(m, e.Match) })
}

// matchEntries pairs machines with entries. It returns the index of each machine's entry, by machine
// name, and the indexes of the entries that have no machine.
func matchEntries(entries []cloudv1.MachineSettings, machines []*Machine) (index map[string]int, unmatched []int) {
	index = map[string]int{}
	for i := range entries {
		unmatched = append(unmatched, i)
	}
	for _, matches := range matchers {
		unmatched = slices.DeleteFunc(unmatched, func(i int) bool {
			for _, m := range machines {
				if _, taken := index[m.Name]; !taken && matches(m, entries[i].Match) {
					index[m.Name] = i
					return true
				}
			}
			return false
		})
	}
	return index, unmatched
}

// activeMembers returns the machines of g that are not being removed.
func activeMembers(g *NodeGroup, machines []*Machine) []*Machine {
	_, name := SplitName(g.Name)
	return slices.DeleteFunc(slices.Clone(machines), func(m *Machine) bool {
		return m.Labels[cloudv1.LabelNodeGroup] != name || m.Deleting() || m.Status.Stage == cloudv1.StageRemoving
	})
}

// configured reports whether m runs, or is about to run, a configuration.
func configured(m *Machine) bool {
	return m.Status.ConfigDigest != "" || m.Status.Stage == cloudv1.StageInstalling
}

// Resolution is the outcome of [ResolveSettings] for one machine.
type Resolution struct {
	// Settings is nil if the machine has none.
	Settings *cloudv1.ResolvedSettings

	entry int    // the index of the machine's entry, or -1
	field string // the field of that entry that caused Settings.Error, if any
}

// ResolveSettings returns the settings that the machines of g should have, by machine name. machines
// are those of the whole tenant. A machine that is missing from the result keeps its settings.
func ResolveSettings(t *Tenant, g *NodeGroup, machines []*Machine) map[string]Resolution {
	var vip string
	if GroupRole(g) == cloudv1.RoleControlPlane {
		vip = t.Spec.ControlPlaneVIP
	}
	if vip == "" && len(g.Spec.Machines) == 0 && !slices.ContainsFunc(machines, func(m *Machine) bool { return m.Status.Settings != nil }) {
		return nil
	}
	members := activeMembers(g, machines)
	out := map[string]Resolution{}
	index, unmatched := matchEntries(g.Spec.Machines, members)
	for _, m := range members {
		if m.Status.TalosVersion == "" {
			continue // It has not been observed yet.
		}
		old := SettingsOf(m)
		r := Resolution{entry: -1}
		next := cloudv1.ResolvedSettings{VIP: vip}
		if i, ok := index[m.Name]; ok {
			next.Entry = g.Spec.Machines[i]
			r.entry = i
		} else if configured(m) {
			next.Entry = old.Entry // A scale-down may remove the entry before the machine.
			staysInGroup := len(members) <= g.Spec.Count
			next.Detached = old.Entry.Match != "" && (old.Detached || staysInGroup)
		}
		problem := fillDefaults(&next, m)
		if problem != "" {
			r.field = "link"
		} else {
			r.field, problem = checkUsable(next, t, m, machines)
		}
		openSlots := max(0, g.Spec.Count-len(members))
		if r.entry < 0 && !configured(m) && len(unmatched) > openSlots {
			// An unmatched entry may be meant for this machine, but have a typo. Installing the
			// machine now would give it a default hostname, which cannot be changed later.
			problem = fmt.Sprintf("it has no entry in the node group's spec.machines, while the entry for %s has no machine; correct or remove that entry",
				g.Spec.Machines[unmatched[0]].Match)
		}
		if problem != "" {
			next = old
			next.Error = problem
		}
		if next.Entry.Match != "" || next.VIP != "" || next.Error != "" {
			r.Settings = &next
		}
		out[m.Name] = r
	}
	return out
}

// WithResolvedSettings returns the machines of a tenant, in the same order, with the settings that they
// should have. It modifies none of them.
func WithResolvedSettings(t *Tenant, groups []*NodeGroup, machines []*Machine) []*Machine {
	resolved := map[string]Resolution{}
	for _, g := range groups {
		maps.Copy(resolved, ResolveSettings(t, g, machines))
	}
	out := slices.Clone(machines)
	for i, m := range machines {
		if r, ok := resolved[m.Name]; ok {
			out[i] = new(*m)
			out[i].Status.Settings = r.Settings
		}
	}
	return out
}

var physicalLinkName = regexp.MustCompile(`^(eth\d+|en[ops]\d\w*)$`)

// fillDefaults sets the hostname, gateway and link that the entry in s omits. It prefers the
// machine's stored settings to new observations. It returns a problem if there is no usable link.
func fillDefaults(s *cloudv1.ResolvedSettings, m *Machine) (problem string) {
	old := SettingsOf(m)
	e := &s.Entry
	if configured(m) {
		e.Hostname = cmp.Or(e.Hostname, old.Entry.Hostname)
	}
	for _, gateway := range append([]string{old.Entry.Gateway}, m.Status.Network.DefaultGateways...) {
		if e.Gateway == "" && inNetwork(e.Address, gateway) {
			e.Gateway = gateway
		}
	}
	if e.Address == "" && s.VIP == "" {
		return ""
	}
	if e.Link != "" {
		s.Link = e.Link
		return checkNamedLink(e.Link, m)
	}
	return detectLink(s, m)
}

// checkNamedLink returns a problem if an entry newly names a physical link that m does not have.
// Other kinds of links are not checked, because a patch may create them.
func checkNamedLink(link string, m *Machine) (problem string) {
	if link == SettingsOf(m).Link || !physicalLinkName.MatchString(link) {
		return ""
	}
	var names []string
	for _, l := range m.Status.Network.Links {
		names = append(names, l.Name)
	}
	if len(names) > 0 && !slices.Contains(names, link) {
		return fmt.Sprintf("the machine has no link %s, only %s", link, strings.Join(names, ", "))
	}
	return ""
}

// detectLink sets the link of m that will carry the static address or VIP in s.
func detectLink(s *cloudv1.ResolvedSettings, m *Machine) (problem string) {
	old := SettingsOf(m)
	links := slices.DeleteFunc(slices.Clone(m.Status.Network.Links), func(l cloudv1.Link) bool { return len(l.Addresses) == 0 })
	wasDetected := old.Link != "" && old.Entry.Link == ""
	sameAddresses := old.Entry.Address == s.Entry.Address && old.VIP == s.VIP
	stillPresent := old.MAC == "" || slices.Contains(m.Status.Hardware.MACAddresses, old.MAC)
	if wasDetected && sameAddresses && stillPresent {
		s.Link, s.MAC = old.Link, old.MAC
		if i := slices.IndexFunc(links, func(l cloudv1.Link) bool { return l.MAC != "" && l.MAC == old.MAC }); i >= 0 {
			s.Link = links[i].Name
		}
		return ""
	}
	// reaching returns the index of the first link whose network contains host, or -1.
	reaching := func(host string) int {
		return slices.IndexFunc(links, func(l cloudv1.Link) bool {
			return slices.ContainsFunc(l.Addresses, func(prefix string) bool { return inNetwork(prefix, host) })
		})
	}
	want := cmp.Or(StaticHost(s.Entry), s.VIP)
	i := reaching(want)
	if i < 0 && s.Entry.Address != "" {
		// The static address is in a new network. Use the only link, or else the management link.
		if len(links) == 1 {
			i = 0
		} else {
			i = reaching(HostOf(m))
		}
	}
	if i < 0 {
		return fmt.Sprintf("no link is in the network of %s; "+
			"correct that address, or set link in the machine's entry in the node group's spec.machines", want)
	}
	s.Link, s.MAC = links[i].Name, links[i].MAC
	return ""
}

func inNetwork(prefix, host string) bool {
	p, errPrefix := netip.ParsePrefix(prefix)
	a, errHost := netip.ParseAddr(host)
	return errPrefix == nil && errHost == nil && p.Contains(a)
}

// usesHostname reports whether m is assigned a hostname, or is configured and runs with it.
func usesHostname(m *Machine, hostname string) bool {
	if hostname == SettingsOf(m).Entry.Hostname {
		return true
	}
	return configured(m) && strings.EqualFold(hostname, m.Status.Network.Hostname)
}

// usesAddress reports whether host is the static, management or an observed address of m.
func usesAddress(m *Machine, host string) bool {
	return host == StaticHost(SettingsOf(m).Entry) || host == HostOf(m) || slices.Contains(m.Status.Network.Addresses, host)
}

// checkUsable checks that m can be given the settings s. If not, it returns the offending field and
// the reason. Otherwise it returns two empty strings.
func checkUsable(s cloudv1.ResolvedSettings, t *Tenant, m *Machine, machines []*Machine) (field, problem string) {
	old := SettingsOf(m).Entry
	hostname := s.Entry.Hostname
	host := StaticHost(s.Entry)
	renames := hostname != old.Hostname
	moves := host != StaticHost(old) && host != HostOf(m)
	endpoint, _ := parseEndpoint(t.Spec.ControlPlaneEndpoint)
	switch running := m.Status.Network.Hostname; {
	case renames && configured(m) && !strings.EqualFold(hostname, running):
		return "hostname", fmt.Sprintf("the hostname cannot be changed from %s, because the Node and its local volumes would be orphaned; "+
			"remove the machine from its node group first", cmp.Or(old.Hostname, running))
	case moves && m.Status.Hardware.Identity().IsZero():
		return "address", "the machine has no UUID or MAC address by which to recognize it at a new address"
	case moves && endpoint == HostOf(m):
		return "address", fmt.Sprintf("the machine would leave %s, which is the tenant's spec.controlPlaneEndpoint; change that first", endpoint)
	case s.VIP != "" && s.Entry.Address != "" && !inNetwork(s.Entry.Address, s.VIP):
		return "address", fmt.Sprintf("the control-plane VIP %s is outside the network of %s", s.VIP, s.Entry.Address)
	case !renames && !moves:
		return "", ""
	}
	for _, other := range machines {
		switch {
		case other.Name == m.Name:
		case renames && hostname != "" && usesHostname(other, hostname):
			return "hostname", fmt.Sprintf("machine %s still has the hostname %s", DisplayName(other), hostname)
		case moves && host != "" && usesAddress(other, host):
			return "address", fmt.Sprintf("machine %s still has the address %s", DisplayName(other), host)
		}
	}
	return "", ""
}
