package importer

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/google/uuid"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
)

// adopt adds the machine of n to a node group, whose spec the caller must update.
func (r *Revision) adopt(n *node) error {
	m := newMachine(n)
	// A refusal may name the machine, and must be the same each time.
	m.Name = uuid.NewSHA1(uuid.NameSpaceOID, []byte(r.Tenant.UID+"/"+n.address.String()+"/"+n.BootID)).String()
	slot := r.observer.slotOf(n)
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
	if g := r.observer.likelyProvider(r.Groups, n); g != nil {
		// As a metal machine it would be reset instead of destroyed, and its provider would create it again.
		return nil, cloud.Refusedf("%s may be an instance of node group %q that the database lacks; %s", n, cluster.GroupName(g), unknownInstanceRemedy)
	}
	candidates := cluster.Filter(r.Groups, func(g *cloud.NodeGroup) bool {
		_, creates := r.observer.Modules.Provisioner(g.Spec.ProviderClass)
		return !creates && !g.Deleting() && cloud.GroupRole(g) == n.Role && talos.SameVersion(talosVersionOf(r.Tenant, g), n.TalosVersion)
	})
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
