package cloud

import (
	"cmp"
	"fmt"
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

// matchers are the ways in which a machine can match an entry, strongest first. An entry stays with
// its machine, so that swapped DHCP leases do not swap settings.
var matchers = []func(m *Machine, match string) bool{
	func(m *Machine, match string) bool { return SettingsOf(m).Entry.Match == match },
	func(m *Machine, match string) bool {
		equal := func(id string) bool { return strings.EqualFold(id, match) }
		return equal(m.Name) || equal(m.Status.Hardware.UUID) || slices.ContainsFunc(m.Status.Hardware.MACAddresses, equal)
	},
	func(m *Machine, match string) bool { return SameAddress(m.Spec.ManagementAddress, match) },
	IsListedAs,
}

// Matches reports whether e could be the entry of m.
func Matches(e cloudv1.MachineSettings, m *Machine) bool {
	return slices.ContainsFunc(matchers, func(matches func(*Machine, string) bool) bool { return matches(m, e.Match) })
}

// matchEntries pairs machines with entries. It returns the index of each machine's entry, by machine
// name, and the indexes of the other entries.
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

// staying returns the machines of g that are not being removed.
func staying(g *NodeGroup, machines []*Machine) []*Machine {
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
	field string // of the entry, if that is the cause of Settings.Error
}

// ResolveSettings returns the settings that the machines of g should have, by machine name. machines
// are those of the whole tenant. One that is omitted keeps the settings that it has.
func ResolveSettings(t *Tenant, g *NodeGroup, machines []*Machine) map[string]Resolution {
	var vip string
	if GroupRole(g) == cloudv1.RoleControlPlane {
		vip = t.Spec.ControlPlaneVIP
	}
	if vip == "" && len(g.Spec.Machines) == 0 && !slices.ContainsFunc(machines, func(m *Machine) bool { return m.Status.Settings != nil }) {
		return nil
	}
	members, out := staying(g, machines), map[string]Resolution{}
	index, unmatched := matchEntries(g.Spec.Machines, members)
	for _, m := range members {
		if m.Status.TalosVersion == "" {
			continue // It has not been observed yet.
		}
		old, r := SettingsOf(m), Resolution{entry: -1}
		next := cloudv1.ResolvedSettings{VIP: vip}
		if i, ok := index[m.Name]; ok {
			next.Entry, r.entry = g.Spec.Machines[i], i
		} else if configured(m) {
			next.Entry = old.Entry // A scale-down may remove the entry before the machine.
		}
		var problem string
		if r.field, problem = complete(&next, m); problem == "" {
			r.field, problem = checkUsable(next, t, m, machines)
		}
		if r.entry < 0 && !configured(m) && len(unmatched) > max(0, g.Spec.Count-len(members)) {
			// After a typing error, it would be installed with a hostname that cannot be corrected.
			problem = fmt.Sprintf("it has no entry in the node group's spec.machines, while the entry for %s has no machine; correct or remove that entry",
				g.Spec.Machines[unmatched[0]].Match)
		}
		if problem != "" {
			next = old
			next.Error = problem
		}
		if next.Entry.Match+next.VIP+next.Error != "" {
			r.Settings = &next
		}
		out[m.Name] = r
	}
	return out
}

var physicalLinkName = regexp.MustCompile(`^(eth\d+|en[ops]\d\w*)$`)

// complete fills in what s leaves open, preferring earlier choices to new observations.
func complete(s *cloudv1.ResolvedSettings, m *Machine) (field, problem string) {
	old, e := SettingsOf(m), &s.Entry
	if configured(m) {
		e.Hostname = cmp.Or(e.Hostname, old.Entry.Hostname)
	}
	for _, gateway := range append([]string{old.Entry.Gateway}, m.Status.Network.DefaultGateways...) {
		if e.Gateway == "" && inNetwork(e.Address, gateway) {
			e.Gateway = gateway
		}
	}
	if e.Address == "" && s.VIP == "" {
		return "", ""
	}
	if s.Link = e.Link; s.Link != "" {
		var names []string
		for _, l := range m.Status.Network.Links {
			names = append(names, l.Name)
		}
		// Any other link may be created by a patch.
		if s.Link != old.Link && physicalLinkName.MatchString(s.Link) && len(names) > 0 && !slices.Contains(names, s.Link) {
			return "link", fmt.Sprintf("the machine has no link %s, only %s", s.Link, strings.Join(names, ", "))
		}
		return "", ""
	}
	links := slices.DeleteFunc(slices.Clone(m.Status.Network.Links), func(l cloudv1.Link) bool { return len(l.Addresses) == 0 })
	if old.Link != "" && old.Entry.Link == "" && old.Entry.Address == e.Address && old.VIP == s.VIP &&
		(old.MAC == "" || slices.Contains(m.Status.Hardware.MACAddresses, old.MAC)) {
		s.Link, s.MAC = old.Link, old.MAC
		if i := slices.IndexFunc(links, func(l cloudv1.Link) bool { return l.MAC != "" && l.MAC == old.MAC }); i >= 0 {
			s.Link = links[i].Name
		}
		return "", ""
	}
	reaching := func(host string) int {
		return slices.IndexFunc(links, func(l cloudv1.Link) bool {
			return slices.ContainsFunc(l.Addresses, func(prefix string) bool { return inNetwork(prefix, host) })
		})
	}
	want := cmp.Or(StaticHost(*e), s.VIP)
	i := reaching(want)
	if i < 0 && e.Address != "" {
		if i = reaching(HostOf(m)); len(links) == 1 {
			i = 0
		}
	}
	if i < 0 {
		return "link", fmt.Sprintf("no link is in the network of %s; correct that address, or set link in the machine's entry in the node group's spec.machines", want)
	}
	s.Link, s.MAC = links[i].Name, links[i].MAC
	return "", ""
}

func inNetwork(prefix, host string) bool {
	p, errPrefix := netip.ParsePrefix(prefix)
	a, errHost := netip.ParseAddr(host)
	return errPrefix == nil && errHost == nil && p.Contains(a)
}

// checkUsable returns why m cannot change to s, if there is a reason.
func checkUsable(s cloudv1.ResolvedSettings, t *Tenant, m *Machine, machines []*Machine) (field, problem string) {
	old, hostname, host := SettingsOf(m).Entry, s.Entry.Hostname, StaticHost(s.Entry)
	renames, moves := hostname != old.Hostname, host != StaticHost(old) && host != HostOf(m)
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
		has := SettingsOf(other).Entry
		switch {
		case other.Name == m.Name:
		case renames && hostname != "" && (hostname == has.Hostname || configured(other) && strings.EqualFold(hostname, other.Status.Network.Hostname)):
			return "hostname", fmt.Sprintf("machine %s still has the hostname %s", other.Name, hostname)
		case moves && host != "" && (host == StaticHost(has) || host == HostOf(other) || slices.Contains(other.Status.Network.Addresses, host)):
			return "address", fmt.Sprintf("machine %s still has the address %s", other.Name, host)
		}
	}
	return "", ""
}
