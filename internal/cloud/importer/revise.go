package importer

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/allocate"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
)

// observedPatchPrefix starts the names of the patches that keep an observed configuration. It sorts
// them after the patches that they correct.
const observedPatchPrefix = "zz-observed-"

// Revision holds the changes to a tenant's objects after which they describe what its cluster runs.
type Revision struct {
	// Plan has the tenant's revised objects. Its machines are those whose configurations it reproduces.
	Plan
	// Destroyed lists the machines that have left the cluster, and whose instances an apply will destroy
	// if they still exist.
	Destroyed []*cloud.Machine

	observer  Observer
	cluster   *Cluster // nil if the revision only adopts a member
	adopted   []*Machine
	forgotten []*cloud.Machine
	// derivedEndpoint is set if the endpoint has moved to another machine.
	derivedEndpoint string
}

func (o Observer) newRevision() *Revision {
	r := &Revision{observer: o, Plan: Plan{Tenant: new(*o.Stored.Tenant), Patches: o.Stored.Patches, secrets: o.Secrets}}
	for _, stored := range o.Stored.Groups {
		g := new(*stored)
		g.Annotations = maps.Clone(g.Annotations)
		r.Groups = append(r.Groups, g)
	}
	return r
}

// Adopt returns the revision that binds a member to a node group. It returns [cloud.ErrRefused] if
// there is none.
func (o Observer) Adopt(member Member) (*Revision, error) {
	r := o.newRevision()
	if err := r.adopt(member.node); err != nil {
		return nil, err
	}
	m := r.adopted[0]
	members := cluster.Filter(o.Stored.Members(cluster.GroupName(m.group)), func(m *cloud.Machine) bool { return !m.Deleting() })
	if err := includeMachine(m.group, m.Machine, members); err != nil {
		return nil, err
	}
	if err := r.reproduce(slices.Concat(o.Stored.Machines, r.machines())); err != nil {
		return nil, err
	}
	leaving := allocate.Surplus(o.Stored, o.Modules)
	after := allocate.Surplus(r.snapshot(slices.Concat(o.Stored.Machines, r.machines())), o.Modules)
	if !slices.Equal(leaving, after) {
		return nil, cloud.Refusedf("node group %q is being scaled down; wait until that has finished", cluster.GroupName(m.group))
	}
	return r, nil
}

// includeMachine makes the spec of g count and list m, besides its current members.
func includeMachine(g *cloud.NodeGroup, m *cloud.Machine, members []*cloud.Machine) error {
	addresses := cloud.ListedAddresses(g)
	if !cloud.ListsAddresses(g) {
		g.Spec.Count = max(g.Spec.Count, min(g.Spec.Count, len(members))+1)
		return nil
	}
	if slices.Contains(slices.Collect(maps.Values(cloud.MatchAddresses(append(members, m), addresses))), m) {
		return nil
	}
	return cloud.SetListedAddresses(g, append(addresses, m.Spec.ManagementAddress))
}

// Accept returns the revision after which the controllers change no machine of the cluster. If they
// would finish an upgrade or another change that only some machines have, the revision has pause
// reasons. Accept returns [cloud.ErrRefused] if there is no such revision.
func (c *Cluster) Accept() (*Revision, error) {
	if len(c.silent) > 0 {
		m := c.silent[0]
		return nil, cloud.Refusedf("%s cannot be read, so what it runs is unknown; start it or, %s", cluster.Describe(m), cluster.ForceRemedy(m))
	}
	r := c.newRevision()
	r.cluster = c
	unknown, err := r.sortMachines()
	if err != nil {
		return nil, err
	}
	controlPlanes := cluster.Filter(slices.Concat(r.nodes(nil), unknown), (*node).isControlPlane)
	if len(controlPlanes) == 0 {
		return nil, cloud.Refusedf("no control-plane machine of the cluster can be read; start one")
	}
	r.acceptKubernetesVersion(controlPlanes)
	r.acceptTalosVersions()
	r.acceptEndpoint(controlPlanes)
	if err := r.acceptSchematics(); err != nil {
		return nil, err
	}
	for _, n := range unknown {
		if err := r.adopt(n); err != nil {
			return nil, err
		}
	}
	if err := r.acceptCounts(); err != nil {
		return nil, err
	}
	if err := r.reproduce(r.machines()); err != nil {
		return nil, err
	}
	return r, nil
}

// sortMachines decides which bound machines stay, and returns the nodes that need to be adopted.
func (r *Revision) sortMachines() (unknown []*node, err error) {
	c := r.cluster
	unknown = slices.Clone(c.unknown)
	for _, m := range c.Stored.Machines {
		n, g := c.running[m.Name], r.group(cluster.GroupOf(m))
		// A deletion cannot be taken back, so a machine that has outlived one is bound anew.
		stays := n != nil && g != nil && !g.Deleting() && !m.Deleting() && n.Role == cloud.GroupRole(g)
		switch {
		case stays:
			kept := &Machine{Machine: new(*m), node: n, group: g, wanted: n.tree.with("machine.type", string(n.Role))}
			n.updateStatus(&kept.Status)
			kept.Spec.ManagementAddress = n.address.String()
			r.Machines = append(r.Machines, kept)
		case cluster.Provisioned(m) && n != nil:
			return nil, cloud.Refusedf("%s is running, but the database has an irrevocable request to destroy it; "+
				"move its data elsewhere, and then enforce the database", cluster.Describe(m))
		case slices.Contains(c.lost, m):
			// Its removal goes on, and deletes its etcd member and its Node.
		case cluster.Provisioned(m):
			r.Destroyed = append(r.Destroyed, m)
		case n != nil:
			unknown = append(unknown, n)
			fallthrough
		default:
			r.forgotten = append(r.forgotten, m)
		}
	}
	return unknown, nil
}

func (r *Revision) group(name string) *cloud.NodeGroup { return r.snapshot(nil).Group(name) }

// nodes returns the nodes of the machines in g, or in any group if g is nil.
func (r *Revision) nodes(g *cloud.NodeGroup) (nodes []*node) {
	for _, m := range r.Machines {
		if g == nil || m.group == g {
			nodes = append(nodes, m.node)
		}
	}
	return nodes
}

func (r *Revision) machines() (machines []*cloud.Machine) {
	for _, m := range r.Machines {
		machines = append(machines, m.Machine)
	}
	return machines
}

// snapshot returns the revised tenant with the given machines.
func (r *Revision) snapshot(machines []*cloud.Machine) *cluster.Snapshot {
	s := *r.observer.Stored
	s.Tenant, s.Groups, s.Patches = r.Tenant, r.Groups, r.Patches
	s.Machines = slices.SortedFunc(slices.Values(machines), cluster.CompareSlots)
	return &s
}

// newest returns the latest of the versions that the nodes have, or "".
func newest(nodes []*node, version func(*node) string) (latest string) {
	for _, n := range nodes {
		if latest == "" || talos.Older(latest, version(n)) {
			latest = version(n)
		}
	}
	return latest
}

func (r *Revision) acceptKubernetesVersion(controlPlanes []*node) {
	version := newest(controlPlanes, func(n *node) string { return n.APIServerVersion })
	if talos.CheckKubernetesVersion(version) == nil {
		r.Tenant.Spec.KubernetesVersion = version
	}
}

// acceptTalosVersions gives each group the latest version that one of its machines runs. The tenant
// follows its control plane.
func (r *Revision) acceptTalosVersions() {
	stored := r.observer.Stored
	talosVersion := func(n *node) string { return n.TalosVersion }
	var followers []*node
	for _, g := range r.Groups {
		if g.Spec.TalosVersion == "" {
			followers = append(followers, r.nodes(g)...)
		}
	}
	spec := &r.Tenant.Spec
	spec.TalosVersion = cmp.Or(newest(cluster.Filter(followers, (*node).isControlPlane), talosVersion), newest(followers, talosVersion), spec.TalosVersion)
	cloud.KeepTenantContract(r.Tenant, stored.Tenant)
	for _, g := range r.Groups {
		version := newest(r.nodes(g), talosVersion)
		if version != "" && (g.Spec.TalosVersion != "" || talos.Older(spec.TalosVersion, version)) {
			g.Spec.TalosVersion = version
			cloud.KeepGroupContract(stored.Tenant, g, stored.Group(cluster.GroupName(g)))
		}
	}
}

// acceptSchematics gives each group the schematic that its machines share, if it asks for another.
func (r *Revision) acceptSchematics() error {
	for _, g := range r.Groups {
		nodes := r.nodes(g)
		if len(nodes) == 0 {
			continue
		}
		policy, err := talos.InstallPolicyOf(r.Tenant, r.Patches, g)
		if err != nil {
			return cloud.Refusedf("cannot reproduce the configuration of node group %q: %v", cluster.GroupName(g), err)
		}
		running := nodes[0].Schematic
		uniform := distinct(nodes, func(n *node) string { return n.Schematic.ID }) == running.ID
		if uniform && policy.Image == "" && policy.NextSchematic(running, false) != "" {
			g.Spec.Schematic = talos.SchematicID(running)
		}
	}
	return nil
}

// acceptEndpoint follows a control-plane endpoint that has changed.
func (r *Revision) acceptEndpoint(controlPlanes []*node) {
	t := r.Tenant
	atMachine := func(endpoint string) bool {
		return slices.ContainsFunc(controlPlanes, func(n *node) bool { return cloud.EndpointAt(n.address.Host) == endpoint })
	}
	moved := cluster.Find(controlPlanes, func(n *node) bool {
		// A machine that a rollout has not reached still has the address that the endpoint has left.
		outdated := cloud.SpecifiedEndpoint(t) == "" && !atMachine(n.endpoint()) && r.wasMachineEndpoint(n.endpoint())
		return !outdated && n.endpoint() != strings.TrimSuffix(cloud.EndpointOf(t), "/")
	})
	if moved == nil {
		return
	}
	endpoint := moved.endpoint()
	t.Status.ServiceAccountIssuer = cloud.IssuerOf(t)
	t.Status.ControlPlaneEndpoint = endpoint
	if atMachine(endpoint) && cloud.SpecifiedEndpoint(t) == "" {
		r.derivedEndpoint = endpoint
	} else {
		t.Spec.ControlPlaneEndpoint = endpoint
	}
}

// wasMachineEndpoint reports whether endpoint is at a current or former address of a stored machine.
func (r *Revision) wasMachineEndpoint(endpoint string) bool {
	for _, m := range r.observer.Stored.Machines {
		for _, text := range slices.Concat(m.Spec.FormerAddresses, []string{m.Spec.ManagementAddress}) {
			if address, err := cloudv1.ParseMachineAddress(text); err == nil && cloud.EndpointAt(address.Host) == endpoint {
				return true
			}
		}
	}
	return false
}

// acceptCounts makes each group count and list exactly the machines that it has.
func (r *Revision) acceptCounts() error {
	stored := r.observer.Stored
	for _, g := range cluster.Filter(r.Groups, func(g *cloud.NodeGroup) bool { return !g.Deleting() }) {
		name := cluster.GroupName(g)
		members := r.snapshot(r.machines()).Members(name)
		g.Spec.Machines = cloud.EntriesOf(g, members)
		g.Spec.Count = len(members)
		listed := cloud.MatchAddresses(members, cloud.ListedAddresses(g))
		addresses := cluster.Filter(cloud.ListedAddresses(g), func(address string) bool { return listed[address] != nil })
		for _, m := range members {
			if !slices.Contains(slices.Collect(maps.Values(listed)), m) {
				addresses = append(addresses, m.Spec.ManagementAddress)
			}
		}
		if cloud.ListsAddresses(g) {
			if err := cloud.SetListedAddresses(g, addresses); err != nil {
				return err
			}
		}
	}
	for _, instance := range stored.Apply.Provisioned {
		if stored.At(instance.Slot) == nil && r.snapshot(r.machines()).At(instance.Slot) == nil {
			return cloud.Refusedf("the instance of %s was being created or destroyed, and is not a member; start it, or enforce the database", instance.Slot)
		}
	}
	revised := r.snapshot(r.machines())
	revised.Removals = cluster.Removals{}
	for _, m := range allocate.Surplus(revised, r.observer.Modules) {
		delete(r.group(cluster.GroupOf(m)).Annotations, cloudv1.AnnotationReplaceMachines)
	}
	if surplus := allocate.Surplus(revised, r.observer.Modules); len(surplus) > 0 {
		return cloud.Refusedf("%s would still be removed; correct the addresses of its node group", cluster.Describe(surplus[0]))
	}
	return nil
}

// adopt adds the machine of n to a node group, whose spec the caller must update.
func (r *Revision) adopt(n *node) error {
	m := newMachine(n)
	slot := cmp.Or(r.observer.slotInState(n), r.observer.Instances[n.address.Host])
	if slot != "" {
		m.group = r.group(cluster.SlotGroup(slot))
		if m.group == nil || m.group.Deleting() || cloud.GroupRole(m.group) != n.Role {
			return cloud.Refusedf("%s is an instance of the node group %q; create that group again with the count 0", n, cluster.SlotGroup(slot))
		}
		if holder := r.observer.Stored.At(slot); holder != nil {
			return cloud.Refusedf("%s has replaced %s; edit the address of that machine, or annotate it with %s=true",
				n, cluster.Describe(holder), cloudv1.AnnotationAcceptHardware)
		}
		m.place(strings.TrimPrefix(slot, cluster.GroupName(m.group)+"-"))
		m.Annotations[cluster.AnnotationOrigin] = cluster.OriginProvider
	} else {
		var err error
		if m.group, err = r.fittingGroup(n); err != nil {
			return err
		}
		m.place(strconv.Itoa(r.freeIndex(m.group)))
		if err := r.acceptInstall(m); err != nil {
			return err
		}
	}
	r.adopted = append(r.adopted, m)
	r.Machines = append(r.Machines, m)
	return nil
}

// fittingGroup returns the group of existing machines that has the role and Talos version of n, and
// the closest configuration. It adds one if there is none.
func (r *Revision) fittingGroup(n *node) (*cloud.NodeGroup, error) {
	var provided, candidates []*cloud.NodeGroup
	for _, g := range r.Groups {
		_, creates := r.observer.Modules.Provisioner(g.Spec.ProviderClass)
		switch {
		case g.Deleting() || cloud.GroupRole(g) != n.Role:
		case creates:
			provided = append(provided, g)
		default:
			candidates = append(candidates, g)
		}
	}
	if len(provided) > 0 && (len(candidates) == 0 || cmp.Or(n.Platform, "metal") != "metal") {
		// As a metal machine it would be reset instead of destroyed, and its provider would create it again.
		return nil, cloud.Refusedf("%s may be an instance of node group %q that the server cannot take over; if it is an Atlas VM, "+
			"accept the difference of that VM first; if it is a physical machine, create a metal node group with its role", n, cluster.GroupName(provided[0]))
	}
	candidates = cluster.Filter(candidates, func(g *cloud.NodeGroup) bool { return talos.SameVersion(talosVersionOf(r.Tenant, g), n.TalosVersion) })
	if len(candidates) == 0 {
		return r.addGroup(n)
	}
	distance := map[*cloud.NodeGroup]int{}
	for _, g := range candidates {
		_, base, err := r.generate(g, nil)
		if err != nil {
			return nil, err
		}
		if !slices.Contains(cloud.ListedAddresses(g), n.address.String()) {
			distance[g] = 1 + editSize(base, n.tree)
		}
	}
	return slices.MinFunc(candidates, func(a, b *cloud.NodeGroup) int { return cmp.Compare(distance[a], distance[b]) }), nil
}

func (r *Revision) addGroup(n *node) (*cloud.NodeGroup, error) {
	if err := talos.CheckVersions(n.TalosVersion, r.Tenant.Spec.KubernetesVersion); err != nil {
		return nil, cloud.Refusedf("%s: %v; upgrade it with talosctl", n, err)
	}
	taken := func(name string) bool { return r.group(name) != nil }
	g := newGroup(r.Tenant, cloud.DefaultGroupName(r.Tenant.Name, n.Role, taken), n.Role)
	if !talos.SameVersion(r.Tenant.Spec.TalosVersion, n.TalosVersion) {
		g.Spec.TalosVersion = n.TalosVersion
		cloud.KeepGroupContract(r.Tenant, g, nil)
	}
	r.Groups = append(r.Groups, g)
	return g, nil
}

// freeIndex returns the lowest index of g that no machine or record has.
func (r *Revision) freeIndex(g *cloud.NodeGroup) int {
	stored := r.observer.Stored
	all := r.snapshot(slices.Concat(stored.Machines, r.machines()))
	for i := 0; ; i++ {
		slot := fmt.Sprintf("%s-%d", cluster.GroupName(g), i)
		if all.At(slot) == nil && !stored.Apply.HasSlot(slot) && !stored.Removals.Has(slot) {
			return i
		}
	}
}

// acceptInstall records how m was installed, so that it needs no patches for what Freehold chooses
// for each machine.
func (r *Revision) acceptInstall(m *Machine) error {
	_, base, err := r.generate(m.group, nil)
	if err != nil {
		return err
	}
	policy, err := talos.InstallPolicyOf(r.Tenant, r.Patches, m.group)
	if err != nil {
		return cloud.Refusedf("cannot reproduce the configuration of %s: %v", m.node, err)
	}
	m.chooseInstall(base, policy.TalosVersion) // A custom image stays in m.wanted, and so gets a patch.
	sizes := map[bool]int{}
	for _, encrypted := range []bool{false, true} {
		m.Status.Install.Encrypted = encrypted
		_, have, err := r.generateFor(m.group, policy, m.Machine)
		if err != nil {
			return err
		}
		sizes[encrypted] = editSize(have, m.wanted)
	}
	m.Status.Install.Encrypted = sizes[true] < sizes[false]
	return nil
}

// reproduce adds the patches from which r.Machines get the configurations that they run. all are the
// machines of the revised tenant.
func (r *Revision) reproduce(all []*cloud.Machine) error {
	resolved := allocate.WithSettings(r.snapshot(all))
	for _, m := range r.Machines {
		m.Status.Settings = resolved.Machine(m.Name).Status.Settings
		m.Status.RequestedTalos = talosVersionOf(r.Tenant, m.group)
		have, err := r.current(m)
		if err != nil {
			return err
		}
		r.followVersion(m, have)
		// "talosctl upgrade" leaves the old installer in the configuration, which a patch must not pin.
		const installer = "machine.install.image"
		if image, _ := talos.AtVersion(m.wanted.text(installer), m.Status.RequestedTalos); image == have.text(installer) {
			m.wanted = m.wanted.with(installer, image)
		}
		if r.cluster != nil {
			const endpoint = "cluster.controlPlane.endpoint"
			m.wanted = m.wanted.with(endpoint, have.text(endpoint))
		}
	}
	prefix := r.nextPatchPrefix()
	if r.cluster != nil {
		for _, role := range []cloudv1.Role{cloudv1.RoleControlPlane, cloudv1.RoleWorker} {
			if err := r.addSharedPatches(prefix+string(role), role); err != nil {
				return err
			}
		}
	}
	for i, m := range r.Machines {
		if err := r.finish(m, fmt.Sprintf("%smachine-%d", prefix, i)); err != nil {
			return err
		}
	}
	return nil
}

// current returns the configuration that m gets from the objects as they are so far.
func (r *Revision) current(m *Machine) (tree, error) {
	policy, err := talos.InstallPolicyOf(r.Tenant, r.Patches, m.group)
	if err != nil {
		return nil, cloud.Refusedf("cannot reproduce the configuration of %s: %v", m.node, err)
	}
	_, have, err := r.generateFor(m.group, policy, m.Machine)
	return have, err
}

// addSharedPatches patches a role with the changes that all of its machines need, so that machines
// that are added later get them too.
func (r *Revision) addSharedPatches(prefix string, role cloudv1.Role) error {
	machines := cluster.Filter(r.Machines, func(m *Machine) bool { return m.node.Role == role })
	if len(machines) == 0 {
		return nil
	}
	var removes, sets []tree
	for _, m := range machines {
		have, err := r.current(m)
		if err != nil {
			return err
		}
		remove, set := edits(have, m.wanted)
		removes = append(removes, remove)
		sets = append(sets, set)
	}
	before := r.Patches
	if _, err := r.addEdits(prefix, cloudv1.ConfigPatchSpec{TargetRole: role}, shared(nil, removes), shared(nil, sets)); err != nil {
		return err
	}
	breaksGroup := slices.ContainsFunc(r.Groups, func(g *cloud.NodeGroup) bool {
		_, _, err := r.generate(g, nil)
		return err != nil
	})
	breaksMachine := slices.ContainsFunc(machines, func(m *Machine) bool {
		_, err := r.current(m)
		return err != nil
	})
	if breaksGroup || breaksMachine {
		r.Patches = before // The changes depend on later patches, so each machine gets its own.
	}
	return nil
}

// nextPatchPrefix returns a prefix that sorts after those of earlier revisions.
func (r *Revision) nextPatchPrefix() string {
	last := 0
	for _, p := range r.Patches {
		var number int
		_, name := cloud.SplitName(p.Name)
		if _, err := fmt.Sscanf(name, observedPatchPrefix+"%d", &number); err == nil {
			last = max(last, number)
		}
	}
	return fmt.Sprintf("%s%03d-", observedPatchPrefix, last+1)
}

// Description says what storing r does.
func (r *Revision) Description() string {
	var parts []string
	add := func(action string, items []string) {
		if len(items) > 0 {
			parts = append(parts, action+" "+cluster.Summarize(items))
		}
	}
	if r.cluster != nil {
		parts = append(parts, "store the observed versions and counts, and drop the pending removals, restarts and restores")
	}
	var adopted, released []string
	for _, m := range r.adopted {
		adopted = append(adopted, fmt.Sprintf("%s as %s", m.node, cluster.Slot(m.Machine)))
	}
	for _, m := range slices.Concat(r.forgotten, r.Destroyed) {
		released = append(released, cluster.Slot(m))
	}
	add("adopt", adopted)
	add("release", released)
	if added := len(r.Patches) - len(r.observer.Stored.Patches); added > 0 {
		parts = append(parts, "keep the running configuration in config patches named "+observedPatchPrefix+"*")
	}
	add("leave the tenant paused, because", r.PauseReasons)
	return strings.Join(parts, "; ")
}
