package importer

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/allocate"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
)

// observedPatchPrefix starts the names of the patches that keep an observed configuration. It sorts
// them after the patches that they correct.
const observedPatchPrefix = "zz-observed-"

// Revision holds the changes to a tenant's objects after which they describe what its cluster runs.
type Revision struct {
	// Plan has the tenant's revised objects. Its machines are those whose configurations it reproduces.
	Plan

	observer  Observer
	cluster   *Cluster // nil if the revision only adopts a member
	adopted   []*Machine
	forgotten []*cloud.Machine
	// destroyed lists the machines that have left the cluster, and whose instances an apply will destroy
	// if they still exist.
	destroyed []*cloud.Machine
	// discarded lists the slots without a machine whose instances an apply will destroy if they exist.
	discarded []string
	// derivedEndpoint is set if the endpoint has moved to another machine.
	derivedEndpoint string
	// droppedEndpoint is set if machines use an endpoint that is not accepted, because it does not respond.
	droppedEndpoint string
}

func (o Observer) newRevision() *Revision {
	r := &Revision{observer: o, Tenant: new(*o.Stored.Tenant), Patches: o.Stored.Patches, secrets: o.Secrets}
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
	all := slices.Concat(o.Stored.Machines, r.machines())
	if err := r.reproduce(all); err != nil {
		return nil, err
	}
	if err := r.validate(all); err != nil {
		return nil, err
	}
	leaving := allocate.Surplus(o.Stored, o.Modules)
	after := allocate.Surplus(r.snapshot(all), o.Modules)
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
	if err := c.checkSecrets(); err != nil {
		return nil, err
	}
	if len(c.silent) > 0 {
		m := c.silent[0]
		unknown := "what it runs"
		if cluster.Provisioned(m) {
			unknown = "whether its instance is stopped or destroyed"
		}
		return nil, cloud.Refusedf("%s cannot be read, so %s is unknown; start it or, %s", cluster.Describe(m), unknown, cluster.ForceRemedy(m))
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
	r.acceptExtensions()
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
	if err := r.findDiscarded(); err != nil {
		return nil, err
	}
	if err := r.reproduce(r.machines()); err != nil {
		return nil, err
	}
	if err := r.validate(r.machines()); err != nil {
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
			r.destroyed = append(r.destroyed, m)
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
	for _, m := range slices.Concat(r.forgotten, r.destroyed) {
		released = append(released, cluster.Slot(m))
	}
	if endpoint := r.Tenant.Spec.ControlPlaneEndpoint; endpoint != r.observer.Stored.Tenant.Spec.ControlPlaneEndpoint {
		parts = append(parts, "set spec.controlPlaneEndpoint to "+endpoint)
	}
	if r.droppedEndpoint != "" {
		parts = append(parts, "ignore the endpoint "+r.droppedEndpoint+", which does not respond (to keep it, set spec.controlPlaneEndpoint first)")
	}
	add("adopt", adopted)
	add("release", released)
	if added := len(r.Patches) - len(r.observer.Stored.Patches); added > 0 {
		parts = append(parts, "keep the running configuration in config patches named "+observedPatchPrefix+"*")
	}
	add("leave the tenant paused, because", r.PauseReasons)
	return strings.Join(parts, "; ")
}

// checkSecrets returns [cloud.ErrRefused] if the control plane has credentials that the database lacks.
// Enforcing the database would bring back the old ones, and accepting would store the new ones as patches.
func (c *Cluster) checkSecrets() error {
	for _, m := range c.Stored.ControlPlane() {
		n := c.running[m.Name]
		if n == nil {
			continue
		}
		if names := c.Secrets.Foreign(n.config, c.Stored.RetiredSecrets()); len(names) > 0 {
			return cloud.Refusedf("the cluster has rotated its %s since; first %s", strings.Join(names, ", "), cloud.AdoptRemedy(c.Stored.Tenant.Name))
		}
	}
	return nil
}
