package cloud

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/api/validate/content"
	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/kernel/resource"
)

const (
	// metalClass is the only provider class whose machines are configured one by one.
	metalClass = "metal"
	// MaxMachineSettings limits spec.machines, whose entries are compared with every machine.
	MaxMachineSettings = 250
	maxNameservers     = 6
	maxNodeLabels      = 64
	// maxEntryPatchBytes is low because the machine's status holds a copy of its entry.
	maxEntryPatchBytes = 64 << 10
)

var linkName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,14}$`)

// Talos labels a worker's Node with the kubelet's credentials. Of the reserved labels, the NodeRestriction
// admission plugin allows those only a few, and one refusal blocks all of Talos's updates to the Node.
var (
	reservedLabel = regexp.MustCompile(`(^|\.)(kubernetes|k8s)\.io/`)
	kubeletLabel  = regexp.MustCompile(`(^|\.)(kubelet|node)\.kubernetes\.io/|^(topology|failure-domain\.beta)\.kubernetes\.io/(region|zone)$`)
)

// parseHost parses an IP address that a machine can have. It requires the canonical form, so that
// addresses can be compared as text.
func parseHost(text string) (netip.Addr, error) {
	a, err := netip.ParseAddr(text)
	switch {
	case err != nil || a.Zone() != "":
		return a, errors.New("must be an IP address such as 192.168.1.10")
	case !a.IsGlobalUnicast() && !a.IsLoopback():
		return a, errors.New("must be a unicast address that is not link-local")
	case a.Unmap().String() != text:
		return a, fmt.Errorf("must be written as %s", a.Unmap())
	}
	return a, nil
}

// parseStatic parses the address of a link.
func parseStatic(text string) (netip.Prefix, error) {
	p, err := netip.ParsePrefix(text)
	if err != nil || p.Bits() == 0 {
		return p, errors.New("must be an IP address with a prefix length, such as 192.168.1.11/24")
	}
	a := p.Addr()
	reservesEnds := a.Is4() && p.Bits() < 31 // A /31 or /32 has no network or broadcast address.
	if reservesEnds && (a == p.Masked().Addr() || !p.Contains(a.Next())) {
		return p, errors.New("must not be the first or last address of its network")
	}
	host, _, _ := strings.Cut(text, "/")
	_, err = parseHost(host)
	return p, err
}

// validateEntry checks an entry of spec.machines by itself.
func validateEntry(e cloudv1.MachineSettings, at *field.Path) (errs field.ErrorList) {
	invalid := func(at *field.Path, value, why string) {
		errs = append(errs, field.Invalid(at, resource.Truncate(value), why))
	}
	_, errAddress := cloudv1.ParseMachineAddress(e.Match) // A UUID is a valid host name.
	mac, _ := net.ParseMAC(e.Match)
	isMAC := e.Match != "" && strings.EqualFold(mac.String(), e.Match)
	if errAddress != nil && !isMAC {
		invalid(at.Child("match"), e.Match, "must be a machine's name, UUID, MAC address or management address")
	}
	if e.Hostname != "" && len(validation.IsDNS1123Label(e.Hostname)) > 0 {
		invalid(at.Child("hostname"), e.Hostname, "must be at most 63 lowercase letters, digits and inner hyphens, without a domain")
	}
	address, err := parseStatic(e.Address)
	if e.Address != "" && err != nil {
		invalid(at.Child("address"), e.Address, err.Error())
	}
	gateway, _ := netip.ParseAddr(e.Gateway)
	linkLocalIPv6 := address.Addr().Is6() && gateway.Is6() && gateway.IsLinkLocalUnicast() && gateway.Zone() == ""
	onLink := address.Contains(gateway) || linkLocalIPv6
	if e.Gateway != "" && e.Address == "" {
		errs = append(errs, field.Forbidden(at.Child("gateway"), "requires address"))
	} else if e.Gateway != "" && err == nil && (!onLink || gateway == address.Addr()) {
		invalid(at.Child("gateway"), e.Gateway, fmt.Sprintf("must be another IP address in %s", address.Masked()))
	}
	if len(e.Nameservers) > maxNameservers {
		return append(errs, field.TooMany(at.Child("nameservers"), len(e.Nameservers), maxNameservers))
	}
	for i, server := range e.Nameservers {
		if a, err := netip.ParseAddr(server); err != nil || a.Zone() != "" || a.IsUnspecified() || a.IsMulticast() {
			invalid(at.Child("nameservers").Index(i), server, "must be an IP address such as 192.168.1.1")
		}
	}
	if e.Link != "" && !linkName.MatchString(e.Link) {
		invalid(at.Child("link"), e.Link, "must be the name of a link, such as enp2s0")
	}
	if e.InstallDisk != "" && !devicePath.MatchString(e.InstallDisk) {
		invalid(at.Child("installDisk"), e.InstallDisk, "must be a device path such as /dev/nvme0n1")
	}
	return errs
}

// validateEntries checks spec.machines by itself.
func (c NodeGroupChange) validateEntries(rules Rules, at *field.Path) (errs field.ErrorList) {
	entries := c.New.Spec.Machines
	switch {
	case len(entries) > MaxMachineSettings:
		return field.ErrorList{field.TooMany(at, len(entries), MaxMachineSettings)}
	case len(entries) > 0 && c.New.Spec.ProviderClass != metalClass:
		return field.ErrorList{field.Forbidden(at, "is only allowed with the provider class metal")}
	}
	for i, e := range entries {
		errs = append(errs, validateEntry(e, at.Index(i))...)
		errs = append(errs, validateEntryPatches(rules, e, GroupRole(c.New), at.Index(i))...)
		if user := c.InUse[StaticHost(e)]; user != "" {
			errs = append(errs, field.Invalid(at.Index(i).Child("address"), e.Address, "is in use by "+user))
		}
	}
	return errs
}

// validateAssignments rejects the entries that the group's running machines cannot change to. A
// problem of an unconfigured machine may be temporary, so it appears in the machine's status instead.
func (c NodeGroupChange) validateAssignments(at *field.Path) (errs field.ErrorList) {
	resolved := ResolveSettings(c.Tenant, c.New, c.TenantMachines)
	for _, m := range c.Machines {
		if r := resolved[m.Name]; r.field != "" && r.entry >= 0 && configured(m) && r.Settings.Error != SettingsOf(m).Error {
			errs = append(errs, field.Forbidden(at.Index(r.entry).Child(r.field), r.Settings.Error))
		}
	}
	return errs
}

// entryWarnings warns about entries that match no machine, once the group has reached its count, and
// about removed entries that stay in effect.
func (c NodeGroupChange) entryWarnings() (out []string) {
	if members := activeMembers(c.New, c.Machines); len(members) >= c.New.Spec.Count {
		_, unmatched := matchEntries(c.New.Spec.Machines, members)
		const maxWarnings = 3
		for _, i := range unmatched[:min(len(unmatched), maxWarnings)] {
			out = append(out, fmt.Sprintf("spec.machines[%d] matches none of the node group's machines", i))
		}
	}
	resolved := ResolveSettings(c.Tenant, c.New, c.TenantMachines)
	for _, m := range c.Machines {
		if next := resolved[m.Name].Settings; next != nil && next.Detached && !SettingsOf(m).Detached {
			out = append(out, fmt.Sprintf("machine %s keeps the address, labels and patches of its removed entry; "+
				"to remove them, give it an entry with only match", DisplayName(m)))
		}
	}
	return out
}

// validateVIP checks a new or changed VIP, and that the running control plane can hold it.
func (c TenantChange) validateVIP(pods, services network, at *field.Path) field.ErrorList {
	vip := c.New.Spec.ControlPlaneVIP
	invalid := func(why string) field.ErrorList {
		return field.ErrorList{field.Invalid(at, resource.Truncate(vip), why)}
	}
	if vip == "" {
		return nil
	}
	if _, err := parseHost(vip); err != nil {
		return invalid(err.Error())
	}
	if errs := validateOutside(vip, pods, services, at); errs != nil {
		return errs
	}
	if c.Old != nil && vip == c.Old.Spec.ControlPlaneVIP {
		return nil
	}
	if c.VIPUser != "" {
		return invalid("is in use by " + c.VIPUser)
	}
	for _, m := range c.Machines {
		if vip == HostOf(m) || slices.Contains(m.Status.Network.Addresses, vip) {
			return invalid("is in use by machine " + DisplayName(m))
		}
	}
	for _, g := range c.Groups {
		resolved := ResolveSettings(c.New, g, c.Machines)
		for _, m := range c.Machines {
			if r := resolved[m.Name]; r.field != "" && configured(m) && r.Settings.Error != SettingsOf(m).Error {
				return invalid(fmt.Sprintf("cannot be given to machine %s: %s", DisplayName(m), r.Settings.Error))
			}
		}
	}
	return nil
}

// settingsConflict returns the first node group whose machine settings or VIP conflict with an
// earlier group, the tenant or a patch, and the errors in terms of that group's fields.
func (s configSources) settingsConflict(rules Rules) (*NodeGroup, field.ErrorList) {
	vip := s.tenant.Spec.ControlPlaneVIP
	groups := slices.DeleteFunc(slices.Clone(s.groups), (*NodeGroup).Deleting)
	if vip == "" && !slices.ContainsFunc(groups, func(g *NodeGroup) bool { return len(g.Spec.Machines) > 0 }) {
		return nil, nil
	}
	users := map[string]string{"address " + vip: "the tenant's spec.controlPlaneVIP"}
	patched := make([]ConfigSettings, len(groups))
	for i, g := range groups {
		if check := s.check(g); len(check.Patches) > 0 {
			patched[i] = rules.Talos.Settings(check)
		}
		users["hostname "+patched[i].Hostname] = "a patch"
		for a, field := range patched[i].Addresses {
			users["address "+a.String()] = "a patch of " + field
		}
		for _, a := range patched[i].VIPs {
			users["address "+a.String()] = "a VIP in a patch"
		}
	}
	for i, g := range groups {
		errs := append(s.vipConflicts(g, patched[i]), s.entryConflicts(g, patched[i], users)...)
		if len(errs) > 0 {
			return g, errs
		}
	}
	return nil, nil
}

func (s configSources) vipConflicts(g *NodeGroup, patched ConfigSettings) field.ErrorList {
	vip, err := netip.ParseAddr(s.tenant.Spec.ControlPlaneVIP)
	switch at := field.NewPath("spec"); {
	case err != nil:
	case GroupRole(g) == cloudv1.RoleControlPlane && g.Spec.ProviderClass != metalClass:
		return field.ErrorList{field.Forbidden(at.Child("providerClass"), "the tenant's spec.controlPlaneVIP requires a control plane of the class metal")}
	case patched.Addresses[vip] != "" || slices.Contains(patched.VIPs, vip):
		return field.ErrorList{field.Forbidden(at.Child("configPatches"), fmt.Sprintf("a patch also assigns %s, the tenant's spec.controlPlaneVIP", vip))}
	}
	return nil
}

// entryConflicts checks the entries of g against the tenant, the group's patches and users, which
// maps "<field> <value>" to a description of what uses that value. It adds the entries to users.
func (s configSources) entryConflicts(g *NodeGroup, patched ConfigSettings, users map[string]string) (errs field.ErrorList) {
	pods, services, _ := parseNetworks(&s.tenant.Spec, field.NewPath("spec"))
	_, name := SplitName(g.Name)
	for i, e := range g.Spec.Machines {
		at := field.NewPath("spec", "machines").Index(i)
		vip := s.tenant.Spec.ControlPlaneVIP
		for _, f := range []struct{ name, value string }{{"match", strings.ToLower(e.Match)}, {"hostname", e.Hostname}, {"address", StaticHost(e)}} {
			key := f.name + " " + f.value
			if f.value != "" && users[key] != "" {
				errs = append(errs, field.Invalid(at.Child(f.name), f.value, "is also used by "+users[key]))
			} else {
				users[key] = fmt.Sprintf("%s of node group %q", at, name)
			}
		}
		if e.Hostname != "" && patched.Hostname != "" {
			errs = append(errs, field.Forbidden(at.Child("hostname"), "a patch also sets the hostname"))
		}
		if len(e.Nameservers) > 0 && len(patched.Nameservers) > 0 {
			errs = append(errs, field.Forbidden(at.Child("nameservers"), "a patch also sets the nameservers"))
		}
		if vip != "" && e.Address != "" && GroupRole(g) == cloudv1.RoleControlPlane && !inNetwork(e.Address, vip) {
			errs = append(errs, field.Invalid(at.Child("address"), e.Address, "must be in the same network as the tenant's spec.controlPlaneVIP, "+vip))
		}
		errs = append(errs, validateOutside(StaticHost(e), pods, services, at.Child("address"))...)
	}
	return errs
}

// checkMachineSettings is like settingsConflict, for a change to the tenant or a patch.
func (s configSources) checkMachineSettings(rules Rules) error {
	g, errs := s.settingsConflict(rules)
	if g == nil {
		return nil
	}
	_, name := SplitName(g.Name)
	return fmt.Errorf("conflicts with node group %q: %w", name, errs[0])
}

// validateEntryPatches checks the labels of an entry, and the size and syntax of its patches.
func validateEntryPatches(rules Rules, e cloudv1.MachineSettings, role cloudv1.Role, at *field.Path) (errs field.ErrorList) {
	if len(e.Labels) > maxNodeLabels {
		return field.ErrorList{field.TooMany(at.Child("labels"), len(e.Labels), maxNodeLabels)}
	}
	for _, key := range slices.Sorted(maps.Keys(e.Labels)) {
		path := at.Child("labels").Key(resource.Truncate(key))
		if problems := append(content.IsLabelKey(key), content.IsLabelValue(e.Labels[key])...); len(problems) > 0 {
			errs = append(errs, field.Invalid(path, field.OmitValueType{}, problems[0]))
		} else if role == cloudv1.RoleWorker && reservedLabel.MatchString(key) && !kubeletLabel.MatchString(key) {
			errs = append(errs, field.Forbidden(path, "Kubernetes does not let a worker give itself this label; use another prefix, or set it with kubectl"))
		}
	}
	if len(strings.Join(patchTexts(e.ConfigPatches), "")) > maxEntryPatchBytes {
		return append(errs, field.TooLong(at.Child("configPatches"), "", maxEntryPatchBytes))
	}
	return append(errs, validatePatches(e.ConfigPatches, rules, at.Child("configPatches"))...)
}

// validateEntryConfigs validates the configuration of each entry of g that has patches.
func (s configSources) validateEntryConfigs(rules Rules, g *NodeGroup, at *field.Path) field.ErrorList {
	patched := make([]ConfigSettings, len(g.Spec.Machines))
	for i, e := range g.Spec.Machines {
		if len(e.ConfigPatches) == 0 {
			continue
		}
		path := at.Index(i).Child("configPatches")
		check := s.check(g)
		shared := rules.Talos.Settings(check)
		check.Patches = append(check.Patches, labelPatches(e)...)
		if errs := validateConfig(rules, check, e.ConfigPatches, path); len(errs) > 0 {
			return errs
		}
		check.Patches = slices.Concat(check.Patches, patchTexts(e.ConfigPatches))
		patched[i] = rules.Talos.Settings(check)
		err := cmp.Or(patched[i].CheckShared(shared), patched[i].CheckOverlap(cloudv1.ResolvedSettings{Entry: e}))
		for j, other := range g.Spec.Machines {
			if j != i && err == nil {
				err = patched[i].CheckDistinct(standIn(g, other), patched[j])
			}
		}
		if err != nil {
			return field.ErrorList{field.Forbidden(path, err.Error())}
		}
	}
	return nil
}
