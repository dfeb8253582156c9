package importer

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"strings"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/allocate"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
)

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

// acceptExtensions lists the extensions that the machines have changed to, if that reproduces their
// schematic. Otherwise acceptSchematics would detach every node group from spec.extensions.
func (r *Revision) acceptExtensions() {
	var nodes []*node
	for _, g := range r.Groups {
		if g.Spec.Schematic == "" {
			nodes = append(nodes, r.nodes(g)...)
		}
	}
	if !cloud.Customized(r.Tenant) || len(nodes) == 0 {
		return
	}
	observed := cloud.CustomizationOf(r.Tenant)
	observed.Extensions = nodes[0].Schematic.Extensions
	id := observed.ID()
	differs := func(n *node) bool { return talos.SchematicID(n.Schematic) != id }
	if id != cloud.TenantSchematic(r.Tenant) && !slices.ContainsFunc(nodes, differs) {
		r.Tenant.Spec.Extensions = observed.Extensions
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
	var endpoint string
	for _, n := range controlPlanes {
		switch used := n.endpoint(); {
		case used == strings.TrimSuffix(cloud.EndpointOf(t), "/"):
		case cloud.SpecifiedEndpoint(t) == "" && !atMachine(used) && r.usesLostMachine(n):
			// A machine that a rollout has not reached still has the address that the endpoint has left.
			r.droppedEndpoint = used
		default:
			endpoint = cmp.Or(endpoint, used)
		}
	}
	if endpoint == "" {
		return
	}
	t.Status.ServiceAccountIssuer = cloud.IssuerOf(t)
	t.Status.ControlPlaneEndpoint = endpoint
	if atMachine(endpoint) && cloud.SpecifiedEndpoint(t) == "" {
		r.derivedEndpoint = endpoint
	} else {
		t.Spec.ControlPlaneEndpoint = endpoint
	}
}

// usesLostMachine reports whether the endpoint of n has the form that the server derives from the
// address of a machine, and no longer responds.
func (r *Revision) usesLostMachine(n *node) bool {
	ip, err := netip.ParseAddr(n.config.Cluster().Endpoint().Hostname())
	derived := err == nil && cloud.EndpointAt(ip.String()) == n.endpoint() && !slices.Contains(talos.VirtualIPs(n.config), ip)
	return derived && slices.Contains(r.cluster.deadEndpoints, n.endpoint())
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
