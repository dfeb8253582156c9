package importer

import (
	"bytes"
	"cmp"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"uuid"

	"github.com/siderolabs/talos/pkg/machinery/config"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
)

// Plan holds the objects that make a running cluster a tenant.
type Plan struct {
	Tenant   *cloud.Tenant
	Groups   []*cloud.NodeGroup
	Patches  []*cloud.ConfigPatch
	Machines []*Machine
	// PauseReasons lists what Freehold would change on the machines if the tenant were not paused.
	PauseReasons []string
	Warnings     []string

	secrets *talos.Secrets
}

// Machine is a machine of a Plan.
type Machine struct {
	*cloud.Machine
	// Diff compares the running configuration with the generated one. Secrets are redacted.
	Diff string

	node      *node
	group     *cloud.NodeGroup
	wanted    tree // the running configuration, except for what must follow the tenant's spec
	patches   []*cloud.ConfigPatch
	generated []byte
}

// kubernetesImages are the fields that follow the tenant's Kubernetes version.
var kubernetesImages = []string{
	"machine.kubelet.image", "cluster.apiServer.image", "cluster.controllerManager.image", "cluster.scheduler.image", "cluster.proxy.image",
}

// newPlan derives a tenant from the machines of a cluster, which must be sorted with the control
// plane first. It does no I/O.
func newPlan(name string, nodes []*node) (p *Plan, err error) {
	p = &Plan{}
	if p.Tenant, err = tenantOf(name, nodes); err != nil {
		return nil, err
	}
	if p.secrets, err = nodes[0].secrets(); err != nil {
		return nil, err
	}
	if err := p.chooseContract(nodes[0]); err != nil {
		return nil, err
	}
	for _, role := range []cloudv1.Role{cloudv1.RoleControlPlane, cloudv1.RoleWorker} {
		withRole := slices.DeleteFunc(slices.Clone(nodes), func(n *node) bool { return n.Role != role })
		if err := p.addRole(role, withRole); err != nil {
			return nil, err
		}
	}
	if !slices.ContainsFunc(nodes, func(n *node) bool { return !n.isControlPlane() || n.config.Cluster().ScheduleOnControlPlanes() }) {
		p.warn("no machine runs ordinary pods; add workers, or patch cluster.allowSchedulingOnControlPlanes to true")
	}
	for _, n := range nodes {
		if n.Platform != "" && n.Platform != "metal" {
			p.warn("machines on the platform %s are imported as metal: Freehold resets them on removal, and never destroys their instances", n.Platform)
		}
		if n.address.Host == n.config.Cluster().Endpoint().Hostname() && p.Tenant.Spec.ControlPlaneEndpoint != "" {
			p.warn("the control-plane endpoint is the address of %s; change spec.controlPlaneEndpoint before you remove that machine", n)
		}
		if len(talos.StaticAddresses(n.config)) > 0 {
			p.warn(`a reset returns a machine from its static address to DHCP; after you remove one, run "freehold discover" to find it`)
		}
	}
	return p, nil
}

func (p *Plan) warn(format string, args ...any) {
	if text := fmt.Sprintf(format, args...); !slices.Contains(p.Warnings, text) {
		p.Warnings = append(p.Warnings, text)
	}
}

func (p *Plan) pause(n *node, format string, args ...any) {
	p.Tenant.Spec.Paused = true
	p.PauseReasons = append(p.PauseReasons, n.String()+" "+fmt.Sprintf(format, args...))
}

// tenantOf returns a tenant with the newest versions that any machine runs.
func tenantOf(name string, nodes []*node) (*cloud.Tenant, error) {
	t := &cloud.Tenant{Status: cloudv1.TenantStatus{Phase: cloudv1.PhaseForming}}
	t.Name = name
	t.Finalizers = slices.Clone(cloud.TenantFinalizers)
	spec := &t.Spec
	spec.DiskEncryption = cloudv1.DiskEncryptionNone // Patches keep the encryption that machines have.
	for _, n := range nodes {
		if err := talos.CheckTalosVersion(n.TalosVersion); err != nil {
			return nil, cloud.Refusedf("%s: %v", n, err)
		}
		if spec.TalosVersion == "" || talos.Older(spec.TalosVersion, n.TalosVersion) {
			spec.TalosVersion = n.TalosVersion
		}
		if !n.isControlPlane() {
			continue
		}
		version := talos.VersionOf(n.tree.text("cluster.apiServer.image"))
		if talos.CheckKubernetesVersion(version) != nil {
			return nil, cloud.Refusedf("%s has no cluster.apiServer.image whose tag is the Kubernetes version; set it first", n)
		}
		if spec.KubernetesVersion == "" || talos.Older(spec.KubernetesVersion, version) {
			spec.KubernetesVersion = version
		}
	}
	if err := talos.CheckVersions(spec.TalosVersion, spec.KubernetesVersion); err != nil {
		return nil, cloud.Refusedf("%v", err)
	}
	c := nodes[0].config.Cluster()
	endpoint := nodes[0].endpoint()
	t.Status.ControlPlaneEndpoint = endpoint
	// If the endpoint is a machine's own address, leave it out of the spec. The controller can then
	// move the endpoint when that machine is removed.
	if !slices.ContainsFunc(nodes, func(n *node) bool { return n.isControlPlane() && cloud.EndpointAt(n.address.Host) == endpoint }) {
		spec.ControlPlaneEndpoint = endpoint
	}
	if pods := c.Network().PodCIDRs(); !slices.Equal(pods, []string{cloud.DefaultPodNetwork}) {
		spec.PodNetwork = pods
	}
	if services := c.Network().ServiceCIDRs(); !slices.Equal(services, []string{cloud.DefaultServiceNetwork}) {
		spec.ServiceNetwork = services
	}
	if c.Network().CNI().Name() != cloud.CNIFlannel {
		spec.Plugins.CNI.Type = cloud.CNINone // The manifests of a custom CNI stay in a patch.
	}
	spec.Plugins.CSI = talos.LocalPathOf(nodes[0].config)
	spec.ClusterDiscovery.Disabled = !c.Discovery().Enabled()
	return t, nil
}

func newGroup(t *cloud.Tenant, name string, role cloudv1.Role) *cloud.NodeGroup {
	g := &cloud.NodeGroup{Spec: cloudv1.NodeGroupSpec{ProviderClass: "metal"}, Status: cloudv1.NodeGroupStatus{Phase: cloudv1.PhaseForming}}
	g.Name = cloud.SubName(t.Name, name)
	g.Finalizers = slices.Clone(cloud.NodeGroupFinalizers)
	g.Labels = map[string]string{cloudv1.LabelTenant: t.Name, cloudv1.LabelRole: string(role)}
	return g
}

// generate returns the configuration of g with further patches, as the controllers generate it.
func (p *Plan) generate(g *cloud.NodeGroup, patches []string) (text []byte, t tree, err error) {
	text, err = talos.Generate(talos.InputOf(p.Tenant, p.Patches, g), p.secrets)
	if err == nil {
		text, err = talos.Patch(text, patches)
	}
	if err != nil {
		return nil, nil, cloud.Refusedf("cannot reproduce the %s configuration: %v", cloud.GroupRole(g), err)
	}
	t, err = parseTree(text)
	return text, t, err
}

// generateFor returns the configuration of a machine of g, whose install policy is given.
func (p *Plan) generateFor(g *cloud.NodeGroup, policy talos.InstallPolicy, m *cloud.Machine) ([]byte, tree, error) {
	return p.generate(g, slices.Concat(policy.Patches(m), talos.InputOf(p.Tenant, p.Patches, g).MachinePatches(p.Patches, m)))
}

// chooseContract selects the Talos version whose defaults need the smallest patches. A configuration
// does not record which version generated it.
func (p *Plan) chooseContract(n *node) error {
	running, err := config.ParseContractFromVersion(p.Tenant.Spec.TalosVersion)
	if err != nil {
		return fmt.Errorf("parse Talos version %q: %w", p.Tenant.Spec.TalosVersion, err)
	}
	best, bestSize := "", math.MaxInt
	for minor := running.Minor; talos.CheckContract(fmt.Sprint("1.", minor)) == nil; minor-- {
		if minor < running.Minor {
			p.Tenant.Status.ConfigContract = fmt.Sprint("1.", minor)
		}
		_, base, err := p.generate(newGroup(p.Tenant, "", n.Role), nil)
		if err != nil {
			continue // If every contract fails, addRole reports the error.
		}
		if size := editSize(base, n.tree); size < bestSize {
			best, bestSize = p.Tenant.Status.ConfigContract, size
		}
	}
	p.Tenant.Status.ConfigContract = best
	return nil
}

// addRole adds the node groups, patches and machines of a role.
func (p *Plan) addRole(role cloudv1.Role, nodes []*node) error {
	if len(nodes) == 0 {
		return nil
	}
	_, base, err := p.generate(newGroup(p.Tenant, "", role), nil)
	if err != nil {
		return err
	}
	var wanted []tree
	first := len(p.Machines)
	for _, n := range nodes {
		m := p.addMachine(n, base)
		wanted = append(wanted, m.wanted)
	}
	before := p.Patches
	// The "00-" prefix sorts the role's shared patches before the patches that users add.
	if _, err := p.addPatches("00-imported-"+string(role), cloudv1.ConfigPatchSpec{TargetRole: role}, base, shared(base, wanted)); err != nil {
		return err
	}
	if _, _, err := p.generate(newGroup(p.Tenant, "", role), nil); err != nil {
		p.Patches = before
		p.warn("the settings that all %s machines share are not valid by themselves, so they are patched per machine, and new machines do not get them", role)
	}
	if settings, err := talos.SettingsOf(talos.InputOf(p.Tenant, p.Patches, newGroup(p.Tenant, "", role))); err == nil {
		for _, vip := range talos.VirtualIPs(nodes[0].config) {
			if !slices.Contains(settings.VIPs, vip) {
				p.warn("new machines do not get the virtual IP %s, because it is in the patches of single machines", vip)
			}
		}
	}
	for i, m := range p.Machines[first:] {
		if err := p.finish(m, fmt.Sprintf("imported-%s-%d", role, i)); err != nil {
			return err
		}
	}
	return nil
}

// newMachine returns an unbound machine for n.
func newMachine(n *node) *Machine {
	// Setting machine.type from the role replaces the legacy type "init".
	m := &Machine{Machine: &cloud.Machine{}, node: n, wanted: n.tree.with("machine.type", string(n.Role))}
	m.Name = uuid.New().String()
	m.Spec.ManagementAddress = n.address.String()
	m.Finalizers = []string{cloudv1.FinalizerTeardown}
	n.updateStatus(&m.Status)
	return m
}

// place labels m as the machine with the given index in its group.
func (m *Machine) place(index string) {
	tenant, group := cloud.SplitName(m.group.Name)
	m.Labels = map[string]string{
		cloudv1.LabelTenant: tenant, cloudv1.LabelNodeGroup: group,
		cloudv1.LabelRole: string(cloud.GroupRole(m.group)), cloudv1.LabelProvider: m.group.Spec.ProviderClass,
	}
	m.Annotations = map[string]string{cloudv1.AnnotationSlot: index}
}

// followVersion makes m want the Kubernetes images of base, so that no patch pins their version.
func (p *Plan) followVersion(m *Machine, base tree) {
	n := m.node
	for _, path := range kubernetesImages {
		image, _ := talos.AtVersion(n.tree.text(path), p.Tenant.Spec.KubernetesVersion)
		unusedProxy := path == "cluster.proxy.image" && image == "" && n.tree.get("cluster.proxy.disabled") == true
		switch {
		case base.text(path) == "" || unusedProxy:
		case image == base.text(path) || image == "":
			m.wanted = m.wanted.with(path, base.text(path))
		default:
			p.warn("a patch pins %s, so change it there when you change spec.kubernetesVersion", path)
		}
	}
}

// addMachine adds a machine to the node group for its role and installer, creating it if necessary.
func (p *Plan) addMachine(n *node, base tree) *Machine {
	m := newMachine(n)
	p.followVersion(m, base)
	var patches []cloudv1.InlinePatch
	if custom := m.chooseInstall(base, p.Tenant.Spec.TalosVersion); custom != "" {
		patches = []cloudv1.InlinePatch{{Name: "imported-installer", Patch: fmt.Sprintf("machine:\n  install:\n    image: %q\n", custom)}}
	}
	i := slices.IndexFunc(p.Groups, func(g *cloud.NodeGroup) bool {
		return cloud.GroupRole(g) == n.Role && slices.Equal(g.Spec.ConfigPatches, patches)
	})
	if i < 0 {
		taken := func(name string) bool {
			return slices.ContainsFunc(p.Groups, func(g *cloud.NodeGroup) bool { return g.Name == cloud.SubName(p.Tenant.Name, name) })
		}
		g := newGroup(p.Tenant, cloud.DefaultGroupName(p.Tenant.Name, n.Role, taken), n.Role)
		g.Spec.ConfigPatches = patches
		g.Spec.Schematic = n.Schematic.ID
		i = len(p.Groups)
		p.Groups = append(p.Groups, g)
	}
	m.group = p.Groups[i]
	if m.group.Spec.Schematic != n.Schematic.ID || patches != nil {
		m.group.Spec.Schematic = "" // Each machine keeps its own.
	}
	m.place(strconv.Itoa(m.group.Spec.Count))
	m.group.Spec.Count++
	p.Machines = append(p.Machines, m)
	return m
}

// chooseInstall records the install disk and image as Freehold does for its own machines. It returns
// the image if that needs a patch instead. A standard image is made to match what the machine runs,
// because "talosctl upgrade" leaves the old one in the configuration.
func (m *Machine) chooseInstall(base tree, version string) (custom string) {
	const (
		diskPath  = "machine.install.disk"
		imagePath = "machine.install.image"
	)
	install := &cloudv1.Install{}
	m.Status.Install = install
	if m.wanted.get("machine.install.diskSelector") == nil {
		disk := m.wanted.text(diskPath)
		for _, d := range m.Status.Hardware.BlockDevices {
			if d.SystemDisk {
				disk = cmp.Or(disk, d.Name)
			}
		}
		m.wanted = m.wanted.with(diskPath, cmp.Or(disk, base.text(diskPath)))
		if disk != base.text(diskPath) {
			install.Disk = disk
		}
	}
	running := m.wanted.text(imagePath)
	image, versioned := talos.AtVersion(running, version)
	standard := strings.HasPrefix(image, "ghcr.io/siderolabs/installer:") || strings.HasPrefix(image, "factory.talos.dev/")
	switch {
	case running != "" && (!versioned || !standard):
		return running
	case running == "" || talos.InstallPolicy{Image: image}.NextSchematic(m.Status.Schematic, false) != "":
		image = talos.InstallPolicy{}.Installer(m.Status, version)
	}
	m.wanted = m.wanted.with(imagePath, image)
	if image != base.text(imagePath) {
		install.Image = image
	}
	return ""
}

// finish adds the patches of m, and generates its configuration. It pauses the tenant if Freehold
// would upgrade the machine or change the effect of its running configuration.
func (p *Plan) finish(m *Machine, prefix string) error {
	n := m.node
	spec := p.Tenant.Spec
	policy, err := talos.InstallPolicyOf(p.Tenant, p.Patches, m.group)
	if err != nil {
		return cloud.Refusedf("cannot reproduce the configuration of %s: %v", n, err)
	}
	_, have, err := p.generateFor(m.group, policy, m.Machine)
	if err != nil {
		return err
	}
	if m.patches, err = p.addPatches(prefix, cloudv1.ConfigPatchSpec{TargetMachine: m.Name}, have, m.wanted); err != nil {
		return err
	}
	if m.generated, have, err = p.generateFor(m.group, policy, m.Machine); err != nil {
		return err
	}
	m.Status.ConfigUpToDate = bytes.Equal(m.generated, n.text)
	if !m.Status.ConfigUpToDate {
		if m.Diff, err = talos.DiffConfigs(n.text, m.generated); err != nil {
			return err
		}
	}
	switch schematic := policy.NextSchematic(n.Schematic, m.Status.Install == nil); {
	case !talos.SameVersion(n.TalosVersion, policy.TalosVersion):
		p.pause(n, "runs Talos %s, and would be upgraded to %s", n.TalosVersion, policy.TalosVersion)
	case schematic != "":
		p.pause(n, "would be upgraded to the schematic %s of its machine.install.image", schematic)
	case !sameEffect(n.tree, have) && n.KubernetesVersion != spec.KubernetesVersion:
		p.pause(n, "runs Kubernetes %s, and would be changed to %s", n.KubernetesVersion, spec.KubernetesVersion)
	case !sameEffect(n.tree, have):
		p.pause(n, "would get a different configuration")
	}
	return nil
}

// addPatches adds and returns the config patches that turn from into to.
func (p *Plan) addPatches(prefix string, spec cloudv1.ConfigPatchSpec, from, to tree) ([]*cloud.ConfigPatch, error) {
	remove, set := edits(from, to)
	const nodeLabels = "machine.nodeLabels"
	if len(set) > 0 && to.get(nodeLabels) != nil {
		// Unless a patch sets it, allowing pods would remove the label that excludes the Node from load balancers.
		if set.get("cluster.allowSchedulingOnControlPlanes") == true || set.get("cluster.allowSchedulingOnMasters") == true {
			set = set.with(nodeLabels, to.get(nodeLabels))
		}
	}
	return p.addEdits(prefix, spec, remove, set)
}

// addEdits adds and returns the config patches for the result of edits.
func (p *Plan) addEdits(prefix string, spec cloudv1.ConfigPatchSpec, remove, set tree) (added []*cloud.ConfigPatch, err error) {
	// Patches apply in the order of their names, so the removals come first.
	for _, part := range []struct {
		suffix string
		docs   tree
	}{{"-removals", remove}, {"-settings", set}} {
		if len(part.docs) == 0 {
			continue
		}
		if spec.Patch, err = part.docs.encode(); err != nil {
			return nil, err
		}
		patch := &cloud.ConfigPatch{Spec: spec}
		patch.Name = cloud.SubName(p.Tenant.Name, prefix+part.suffix)
		patch.Labels = map[string]string{cloudv1.LabelTenant: p.Tenant.Name}
		added = append(added, patch)
	}
	p.Patches = slices.Concat(p.Patches, added)
	return added, nil
}
