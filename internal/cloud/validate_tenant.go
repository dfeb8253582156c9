package cloud

import (
	"cmp"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation/field"
	"sigs.k8s.io/yaml"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/yamlbudget"
)

// Supported plugin types.
const (
	CNIFlannel   = "flannel" // the default
	CNICilium    = "cilium"
	CNINone      = "none"
	CSINone      = "none" // the default, except on VMs
	CSILocalPath = "local-path"
)

// maxValuesSize limits the expanded size of Helm values, in bytes.
const maxValuesSize = 512 << 10

// maxURLLength leaves room for any host name.
const maxURLLength = 300

// TenantFinalizers are added to a tenant at creation.
var TenantFinalizers = []string{cloudv1.FinalizerMachines, cloudv1.FinalizerSecrets}

// semanticVersion matches a version without a leading "v" or build metadata.
var semanticVersion = regexp.MustCompile(`^(0|[1-9]\d{0,8})\.(0|[1-9]\d{0,8})\.(0|[1-9]\d{0,8})(-[0-9A-Za-z]+([.-][0-9A-Za-z]+)*)?$`)

// TenantChange holds the inputs for validating a tenant.
type TenantChange struct {
	New *Tenant
	// Old is nil on create.
	Old *Tenant
	// Groups, Machines and Patches belong to the tenant.
	Groups   []*NodeGroup
	Machines []*Machine
	Patches  []*ConfigPatch
	// VIPUser describes the machine, node group or other tenant that has the address of the VIP.
	VIPUser string
}

// Validate returns all errors in the spec. An unchanged spec is always valid.
func (c TenantChange) Validate(rules Rules) (errs field.ErrorList) {
	if c.Old != nil && resource.EqualJSON(c.New.Spec, c.Old.Spec) {
		return nil
	}
	at := field.NewPath("spec")
	s := &c.New.Spec
	errs = append(errs, c.validateVersions(rules, at)...)
	pods, services, more := parseNetworks(s, at)
	errs = append(errs, more...)
	errs = append(errs, validateEndpoint(s.ControlPlaneEndpoint, pods, services, at.Child("controlPlaneEndpoint"))...)
	errs = append(errs, c.validateVIP(pods, services, at.Child("controlPlaneVIP"))...)
	if pluginErrs := validatePlugins(s.Plugins, at.Child("plugins")); len(pluginErrs) > 0 {
		errs = append(errs, pluginErrs...)
	} else {
		errs = append(errs, c.validateCNIChange(at.Child("plugins", "cni", "type"))...)
		errs = append(errs, c.validateLocalVolume(at.Child("plugins", "csi"))...)
	}
	errs = append(errs, validateDiscovery(s.ClusterDiscovery, at.Child("clusterDiscovery", "endpoint"))...)
	errs = append(errs, validatePatches(s.ConfigPatches, rules, at.Child("configPatches"))...)
	errs = append(errs, validateSnapshotPolicy(s.EtcdSnapshots, at.Child("etcdSnapshots"))...)
	errs = append(errs, c.validateImmutable(at)...)
	if n := s.Drain.TimeoutSeconds; n < 0 || n > cloudv1.MaxDrainTimeoutSeconds {
		errs = append(errs, field.Invalid(at.Child("drain", "timeoutSeconds"), n, fmt.Sprintf("must be between 1 and %d", cloudv1.MaxDrainTimeoutSeconds)))
	}
	errs = append(errs, validateHealthChecks(s.HealthChecks, at.Child("healthChecks"))...)
	errs = append(errs, validateLimits(s.Limits, at.Child("limits"))...)
	errs = append(errs, validateSchematic(s.Schematic, at.Child("schematic"))...)
	errs = append(errs, validateCustomization(c.New, at)...)
	errs = append(errs, validateDiskEncryption(s.DiskEncryption, at.Child("diskEncryption"))...)
	if len(errs) == 0 {
		errs = append(errs, c.validateConfigs(rules)...)
	}
	if len(errs) == 0 {
		errs = append(c.validateInstallers(rules), c.validateKubernetesImages(rules)...)
	}
	return errs
}

func (c TenantChange) validateVersions(rules Rules, at *field.Path) field.ErrorList {
	s := &c.New.Spec
	errs := validateVersion(s.TalosVersion, at.Child("talosVersion"))
	errs = append(errs, validateVersion(s.KubernetesVersion, at.Child("kubernetesVersion"))...)
	if len(errs) > 0 {
		return errs
	}
	if err := rules.Talos.CheckTalosVersion(s.TalosVersion); err != nil {
		return field.ErrorList{field.Invalid(at.Child("talosVersion"), s.TalosVersion, err.Error())}
	}
	if err := rules.Talos.CheckVersions(s.TalosVersion, s.KubernetesVersion); err != nil {
		errs = append(errs, field.Invalid(at.Child("kubernetesVersion"), s.KubernetesVersion, err.Error()))
		return errs
	}
	for _, g := range c.Groups {
		if g.Spec.TalosVersion == "" || g.Spec.TalosVersion == s.TalosVersion {
			continue
		}
		if err := rules.Talos.CheckVersions(g.Spec.TalosVersion, s.KubernetesVersion); err != nil {
			_, name := SplitName(g.Name)
			errs = append(errs, field.Invalid(at.Child("kubernetesVersion"), s.KubernetesVersion,
				fmt.Sprintf("is incompatible with node group %q: %v", name, err)))
		}
	}
	if len(errs) > 0 {
		return errs
	}
	return c.validateUpgrades(rules, at)
}

func validateVersion(v string, at *field.Path) field.ErrorList {
	switch {
	case v == "":
		return field.ErrorList{field.Required(at, "must be a version such as 1.12.6")}
	case semanticVersion.MatchString(v):
		return nil
	case semanticVersion.MatchString(strings.TrimPrefix(v, "v")):
		return field.ErrorList{field.Invalid(at, v, "must not have a leading v; use "+v[1:])}
	}
	return field.ErrorList{field.Invalid(at, resource.Truncate(v), "must be a semantic version such as 1.12.6")}
}

func validateEndpoint(s string, pods, services network, at *field.Path) field.ErrorList {
	if s == "" {
		return nil
	}
	host, err := parseEndpoint(s)
	if err != nil {
		return field.ErrorList{field.Invalid(at, resource.Truncate(redactUserinfo(s)), err.Error())}
	}
	return validateOutside(host, pods, services, at)
}

// redactUserinfo removes credentials from a URL that may be malformed.
func redactUserinfo(s string) string {
	scheme, rest, ok := strings.Cut(s, "://")
	if !ok {
		return s
	}
	if _, location, ok := strings.CutLast(rest, "@"); ok {
		return scheme + "://…@" + location
	}
	return s
}

func validateDiscovery(d cloudv1.ClusterDiscovery, at *field.Path) field.ErrorList {
	switch {
	case d.Endpoint == "":
	case d.Disabled:
		return field.ErrorList{field.Forbidden(at, "cannot be set while discovery is disabled")}
	case len(d.Endpoint) > maxURLLength || !isOrigin(d.Endpoint):
		return field.ErrorList{field.Invalid(at, field.OmitValueType{}, "must be a URL without credentials or a path, such as https://discovery.example.com")}
	}
	return nil
}

// isOrigin reports whether text is an HTTP or HTTPS URL with only a host and an optional port.
func isOrigin(text string) bool {
	u, err := url.Parse(text)
	if err != nil || u.Hostname() == "" || u.User != nil {
		return false
	}
	isHTTP := u.Scheme == "https" || u.Scheme == "http"
	atRoot := u.Path == "" || u.Path == "/"
	return isHTTP && atRoot && u.RawQuery == "" && u.Fragment == ""
}

func validatePlugins(p cloudv1.Plugins, at *field.Path) field.ErrorList {
	var errs field.ErrorList
	cni := at.Child("cni")
	switch p.CNI.Type {
	case "", CNIFlannel, CNINone:
		const only = "is only allowed with type cilium"
		if p.CNI.Version != "" {
			errs = append(errs, field.Forbidden(cni.Child("version"), only))
		}
		if p.CNI.Values != "" {
			errs = append(errs, field.Forbidden(cni.Child("values"), only))
		}
		if p.CNI.Repository != "" {
			errs = append(errs, field.Forbidden(cni.Child("repository"), only))
		}
	case CNICilium:
		if p.CNI.Repository != "" {
			errs = append(errs, validateRepository(p.CNI.Repository, cni.Child("repository"))...)
		}
		if p.CNI.Version != "" {
			errs = append(errs, validateVersion(p.CNI.Version, cni.Child("version"))...)
		}
		errs = append(errs, validateValues(p.CNI.Values, cni.Child("values"))...)
	default:
		errs = append(errs, field.NotSupported(cni.Child("type"), resource.Truncate(p.CNI.Type), []string{CNIFlannel, CNICilium, CNINone}))
	}
	if t := p.CSI.Type; t != "" && t != CSINone && t != CSILocalPath {
		errs = append(errs, field.NotSupported(at.Child("csi", "type"), resource.Truncate(t), []string{CSINone, CSILocalPath}))
	}
	return errs
}

// TrimHelmValues returns the text of Helm values to parse. It removes a lone end-of-document marker,
// which is valid YAML but is rejected by the parser.
func TrimHelmValues(text string) string { return strings.TrimPrefix(strings.TrimSpace(text), "...") }

// validateValues checks that Helm values are a YAML mapping. Its errors omit the values, which may
// contain secrets.
func validateValues(text string, at *field.Path) field.ErrorList {
	if text == cloudv1.Redacted {
		return redactedValue(at)
	}
	text = TrimHelmValues(text)
	err := yamlbudget.Check(text, maxValuesSize)
	if err == nil {
		err = yaml.Unmarshal([]byte(text), new(map[string]any))
	}
	if err != nil {
		return field.ErrorList{field.Invalid(at, field.OmitValueType{}, "must be a YAML mapping of Helm values: "+resource.Truncate(err.Error()))}
	}
	return nil
}

// validateImmutable rejects network changes once the tenant has machines.
func (c TenantChange) validateImmutable(at *field.Path) field.ErrorList {
	if c.Old == nil || len(c.Machines) == 0 {
		return nil
	}
	var errs field.ErrorList
	s, old := &c.New.Spec, &c.Old.Spec
	for _, n := range []struct {
		name     string
		new, old []string
		def      string
	}{
		{"podNetwork", s.PodNetwork, old.PodNetwork, DefaultPodNetwork},
		{"serviceNetwork", s.ServiceNetwork, old.ServiceNetwork, DefaultServiceNetwork},
	} {
		before, after := orDefault(n.old, n.def), orDefault(n.new, n.def)
		if !slices.Equal(before, after) {
			errs = append(errs, field.Forbidden(at.Child(n.name),
				fmt.Sprintf("cannot be changed from %s while the tenant has machines", strings.Join(before, ", "))))
		}
	}
	return errs
}

// validateCNIChange rejects switching a running cluster's CNI, which would leave the old one installed.
func (c TenantChange) validateCNIChange(at *field.Path) field.ErrorList {
	if c.Old == nil || len(c.Machines) == 0 {
		return nil
	}
	if c.Old.Spec.Plugins.CNI.Type == CNINone && c.New.Spec.Plugins.CNI.Type == "" {
		// An empty type means flannel, which would be installed permanently beside the user's own CNI.
		return field.ErrorList{field.Required(at, "must be none to keep the cluster's own CNI, or else flannel or cilium")}
	}
	before := cmp.Or(c.Old.Spec.Plugins.CNI.Type, CNIFlannel)
	after := cmp.Or(c.New.Spec.Plugins.CNI.Type, CNIFlannel)
	if before != CNINone && before != after {
		return field.ErrorList{field.Forbidden(at, fmt.Sprintf("cannot be changed from %s while the tenant has machines", before))}
	}
	return nil
}

func orDefault(list []string, def string) []string {
	if len(list) == 0 {
		return []string{def}
	}
	return list
}

// validateConfigs validates the machine configuration of every role and node group. The spec must
// otherwise be valid.
func (c TenantChange) validateConfigs(rules Rules) field.ErrorList {
	s := &c.New.Spec
	patchesPath := field.NewPath("spec", "configPatches")
	for _, role := range []cloudv1.Role{cloudv1.RoleControlPlane, cloudv1.RoleWorker} {
		check := groupConfigCheck(c.New, roleGroup(role))
		if errs := validateConfig(rules, check, s.ConfigPatches, patchesPath); len(errs) > 0 {
			return errs
		}
		if len(c.Patches) == 0 {
			continue
		}
		if err := checkRoleConfig(rules, c.New, c.Patches, role); err != nil {
			return field.ErrorList{field.Invalid(patchesPath, field.OmitValueType{}, "combined with the tenant's ConfigPatch objects: "+err.Error())}
		}
	}
	var errs field.ErrorList
	for _, g := range c.Groups {
		if err := checkGroupConfig(rules, c.New, c.Patches, g); err != nil {
			errs = append(errs, field.Invalid(patchesPath, field.OmitValueType{}, err.Error()))
		}
	}
	if len(errs) > 0 || c.Old == nil {
		return errs
	}
	before := configSources{c.Old, c.Groups, c.Patches}
	after := configSources{c.New, c.Groups, c.Patches}
	if err := after.checkMachineConfigs(rules, c.Machines); err != nil {
		return field.ErrorList{field.Invalid(patchesPath, field.OmitValueType{}, err.Error())}
	}
	if err := after.checkMachineSettings(rules); err != nil && s.ControlPlaneVIP != c.Old.Spec.ControlPlaneVIP {
		return field.ErrorList{field.Invalid(field.NewPath("spec", "controlPlaneVIP"), s.ControlPlaneVIP, err.Error())}
	}
	if slices.Equal(s.ConfigPatches, c.Old.Spec.ConfigPatches) { // Otherwise checkSettings blames the patches.
		if err := checkVersionSkew(rules, before, after, c.Machines); err != nil {
			return field.ErrorList{field.Invalid(field.NewPath("spec", "kubernetesVersion"), s.KubernetesVersion, err.Error())}
		}
	}
	if err := checkSettings(rules, before, after, c.Machines); err != nil {
		return field.ErrorList{field.Forbidden(patchesPath, err.Error())}
	}
	return nil
}
