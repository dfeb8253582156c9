package importer

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/provision"
)

// unknownInstanceRemedy ends a refusal about a member that may be an instance outside the OpenTofu state.
const unknownInstanceRemedy = "if it is an Atlas VM, accept the difference of that VM first; " +
	"if it is a physical machine, create a metal node group with its role; an instance of another provider cannot be adopted, " +
	`so move its data elsewhere, run "talosctl reset" on it, and delete it at the provider; ` +
	"to keep it instead, download a talosconfig, delete the tenant with --keep-cluster, and import it"

func (n *node) onMetal() bool { return cmp.Or(n.Platform, "metal") == "metal" }

// slotOf returns the slot of n if it is an instance that an apply manages or can take over, or "".
func (o Observer) slotOf(n *node) string {
	return cmp.Or(o.slotInState(n), o.Instances[n.address.Host])
}

// likelyProvider returns the group among groups whose provider may have created n, or nil.
func (o Observer) likelyProvider(groups []*cloud.NodeGroup, n *node) (provided *cloud.NodeGroup) {
	for _, g := range groups {
		_, creates := o.Modules.Provisioner(g.Spec.ProviderClass)
		switch {
		case g.Deleting() || cloud.GroupRole(g) != n.Role:
		case creates:
			provided = cmp.Or(provided, g)
		case n.onMetal():
			return nil
		}
	}
	return provided
}

// unreadInstances names what may be instances of the tenant that the database lacks and that did not
// respond: the listed members, and the Atlas VMs, that match no machine.
func (c *Cluster) unreadInstances(listed []member) (names []string) {
	s := c.Stored
	if len(s.Provisioners(c.Modules)) == 0 {
		listed = nil // They are likely to be physical machines.
	}
	for _, e := range listed {
		short, _, _ := strings.Cut(strings.ToLower(e.name), ".")
		read := slices.ContainsFunc(c.unknown, func(n *node) bool { return strings.EqualFold(n.Network.Hostname, short) })
		if short != "" && !read && !slices.ContainsFunc(s.Machines, e.names) {
			names = append(names, short)
		}
	}
	for address, slot := range c.Instances {
		read := slices.ContainsFunc(c.unknown, func(n *node) bool { return n.address.Host == address })
		tracked := s.At(slot) != nil || s.Apply.HasSlot(slot) || slices.Contains(s.Apply.DirtySlots, slot)
		if !read && !tracked {
			names = append(names, slot)
		}
	}
	slices.Sort(names)
	names = slices.Compact(names)
	return names[:min(len(names), cloud.MaxCount)] // Workloads may be able to create Nodes.
}

// unknownInstances returns the members that may be instances which no apply would take over.
func (c *Cluster) unknownInstances() []*node {
	return cluster.Filter(c.unknown, func(n *node) bool {
		return c.slotOf(n) == "" && (!n.onMetal() || c.likelyProvider(c.Stored.Groups, n) != nil)
	})
}

// Abandoned lists the instances that may be left outside the OpenTofu state if the database is enforced.
func (c *Cluster) Abandoned() (list []meta.Consequence) {
	for _, n := range c.unknownInstances() {
		list = append(list, cluster.InstanceConsequence(c.Stored.Tenant, n.Network.Hostname, meta.EffectAbandon,
			fmt.Sprintf("it keeps running at %s, but the database lacks it, so the server may never destroy it", n.address)))
	}
	return append(list, c.unreadConsequences()...)
}

func (c *Cluster) unreadConsequences() (list []meta.Consequence) {
	for _, name := range c.unread {
		list = append(list, cluster.InstanceConsequence(c.Stored.Tenant, name, meta.EffectAbandon,
			"it does not respond, and the database lacks it; if it still exists, the server may never destroy it"))
	}
	return list
}

// CheckEnforce returns [cloud.ErrRefused] if resuming the tenant would cut its machines off from the
// control plane, or create an instance with the name of a running member. The two would share a Node.
func (c *Cluster) CheckEnforce() error {
	if err := c.checkSecrets(); err != nil {
		return err
	}
	s := c.Stored
	mayBeMember := func(m *cloud.Machine) bool { return !slices.Contains(c.left, m) }
	replacement := cluster.Find(c.unknown, (*node).isControlPlane)
	if replacement != nil && c.hasEtcd && !slices.ContainsFunc(s.ControlPlane(), mayBeMember) {
		return cloud.Refusedf("the control plane runs only on machines that the database lacks, such as %s, "+
			"so the cluster would lose its Kubernetes API; accept the difference instead", replacement)
	}
	slots := map[string]string{} // of the instances that an apply may create, by hostname
	for group := range s.Provisioners(c.Modules) {
		for _, slot := range s.FreeSlots(s.Group(group)) {
			if !slices.Contains(s.UntrackedSlots(group), slot) {
				slots[s.Tenant.Name+"-"+slot] = slot
			}
		}
	}
	for _, m := range cluster.Filter(slices.Concat(c.left, c.silent), cluster.Provisioned) {
		slots[cluster.NodeName(m)] = cluster.Slot(m)
	}
	for _, n := range c.unknownInstances() {
		if slot := slots[strings.ToLower(n.Network.Hostname)]; slot != "" {
			return cloud.Refusedf("%s runs in the place of %s, which would be created again under the same name; %s", n, slot, unknownInstanceRemedy)
		}
	}
	return nil
}

// findDiscarded records the leftover instances that an apply destroys once r is stored. It returns
// [cloud.ErrRefused] if one of them is a member.
func (r *Revision) findDiscarded() error {
	revised := r.snapshot(r.machines())
	revised.Removals = cluster.Removals{}
	for _, slot := range provision.Discarded(revised, r.observer.Modules) {
		if m := revised.At(slot); m != nil {
			return cloud.Refusedf("%s at %s is running, but the database says that its creation failed, so the next apply replaces it; "+
				"move its data elsewhere, and then enforce the database", slot, m.Spec.ManagementAddress)
		}
		if r.observer.Stored.At(slot) == nil {
			r.discarded = append(r.discarded, slot)
		}
	}
	return nil
}

// Consequences lists the instances that storing r destroys, or leaves outside the OpenTofu state.
func (r *Revision) Consequences() (list []meta.Consequence) {
	for _, m := range r.destroyed {
		list = append(list, cluster.Consequence(m, meta.EffectDeleteDisk, "has left the cluster, and its instance is destroyed if it still exists"))
	}
	for _, slot := range r.discarded {
		list = append(list, provision.DiscardConsequence(r.Tenant, slot))
	}
	for _, m := range r.adopted {
		if !cluster.Provisioned(m.Machine) && !m.node.onMetal() {
			list = append(list, cluster.InstanceConsequence(r.Tenant, m.node.Network.Hostname, meta.EffectAbandon,
				"it is adopted as a metal machine, so the server resets it on removal, and never destroys it"))
		}
	}
	if r.cluster == nil {
		return list
	}
	for _, m := range cluster.Filter(r.cluster.lost, cluster.Provisioned) {
		list = append(list, cluster.Consequence(m, meta.EffectDeleteDisk, "was deleted with force, and its instance is destroyed if it still exists"))
	}
	return append(list, r.cluster.unreadConsequences()...)
}
