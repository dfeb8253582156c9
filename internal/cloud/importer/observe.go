package importer

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/allocate"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/provision"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// A tenant's workloads can influence the members that its cluster lists. These limits bound the work.
const (
	resolveTimeout     = time.Minute
	maxMemberAddresses = 8
	maxEndpoints       = 4
)

// searchTimeout bounds the reading of an unassigned machine, which may be off.
const searchTimeout = 5 * time.Second

// Observer compares an existing tenant with its cluster. It changes nothing on the machines. All fields
// except Instances and Unassigned are required.
type Observer struct {
	Stored      *cluster.Snapshot
	Secrets     *talos.Secrets
	Credentials machineapi.Credentials
	Dialer      machineapi.Dialer
	Modules     *provider.Registry
	Rules       cloud.Rules
	// Instances holds, by IP address, the slots of the tenant's instances that an apply would take over
	// instead of creating them.
	Instances map[string]string
	// Unassigned lists the machines that belong to no tenant, and are not known to be in maintenance mode.
	Unassigned []*cloud.Machine
}

// Member is a machine that accepts a tenant's credentials and is in its cluster, but that the database lacks.
type Member struct{ node *node }

// Name returns the member's hostname, in lowercase.
func (m Member) Name() string { return strings.ToLower(m.node.Network.Hostname) }

// String identifies the member and its hardware.
func (m Member) String() string {
	return fmt.Sprintf("%s %s with the hardware %s", m.node.Role, m.node, m.node.Hardware.Identity())
}

// Cluster is a tenant's cluster as it was observed.
type Cluster struct {
	Observer
	running map[string]*node // the bound machines that are in the cluster, by name
	left    []*cloud.Machine // the bound machines that are not in it
	silent  []*cloud.Machine // the bound machines that may be in it, but cannot be read
	lost    []*cloud.Machine // those of left that were deleted with force, and that the cluster still lists
	unknown []*node
	unread  []string // the names of possible instances that the database lacks, and that cannot be read
	hasEtcd bool
	// deadEndpoints lists the endpoints that members use instead of the stored one, and that do not respond.
	deadEndpoints []string
}

// Observe reads the tenant's machines, and the other members that etcd and Kubernetes list.
func (o Observer) Observe(ctx context.Context) *Cluster {
	machines := o.Stored.Machines
	s, errs := o.readMachines(ctx, machines)
	var kubernetes []member
	etcd, via, err := s.etcdMembers(ctx)
	if err != nil && o.addReplacements(ctx, s) {
		etcd, via, err = s.etcdMembers(ctx)
	}
	if err == nil {
		kubernetes = s.kubernetesNodes(ctx, via)
	} else if len(s.nodes) > 0 {
		kubernetes = s.nodesAt(ctx, o.Secrets, cloud.EndpointOf(o.Stored.Tenant))
	}
	// A listed member that cannot be read is either a bound machine, or is reported once it responds.
	o.resolve(ctx, s, etcd)
	o.resolve(ctx, s, kubernetes)

	c := &Cluster{Observer: o, running: map[string]*node{}, hasEtcd: len(etcd) > 0, unknown: o.ofCluster(s.nodes)}
	for i, m := range machines {
		n := cluster.Find(c.unknown, func(n *node) bool { return isMachine(n, m) })
		listed := slices.ContainsFunc(slices.Concat(etcd, kubernetes), func(e member) bool { return e.names(m) })
		// A stopped instance may have no Node either, and accepting its absence would destroy its disk.
		removed := len(kubernetes) > 0 && !listed && !o.mayHaveInstance(m)
		refusesCredentials := errors.Is(errs[i], machineapi.ErrUnauthorized)
		switch {
		case n != nil:
			c.running[m.Name] = n
			c.unknown = cluster.Filter(c.unknown, func(other *node) bool { return other != n })
		case cluster.Forced(m) && listed:
			c.left = append(c.left, m)
			c.lost = append(c.lost, m)
		case cluster.Forced(m), removed, refusesCredentials && o.wasReset(ctx, m):
			c.left = append(c.left, m)
		default:
			c.silent = append(c.silent, m)
		}
	}
	c.unread = c.unreadInstances(slices.Concat(etcd, kubernetes))
	c.deadEndpoints = cluster.Filter(o.endpoints(s.nodes), func(endpoint string) bool {
		return endpoint != cloud.EndpointOf(o.Stored.Tenant) && !s.responds(ctx, o.Secrets, endpoint)
	})
	return c
}

// readMachines returns a survey of those machines that are in the cluster, and the error of reading each.
func (o Observer) readMachines(ctx context.Context, machines []*cloud.Machine) (*survey, []error) {
	s := &survey{dialer: o.Dialer, creds: o.Credentials}
	nodes, errs := inParallel(machines, func(m *cloud.Machine) (*node, error) { return s.read(ctx, m.Spec.ManagementAddress) })
	for i, n := range nodes {
		if errs[i] == nil && isMachine(n, machines[i]) {
			n.explicit = true
			s.add(n)
		}
	}
	s.nodes = o.ofCluster(s.nodes)
	return s, errs
}

// endpoints returns the stored control-plane endpoint and those that the nodes use, without duplicates.
func (o Observer) endpoints(nodes []*node) []string {
	endpoints := []string{cloud.EndpointOf(o.Stored.Tenant)}
	for _, n := range nodes {
		if !slices.Contains(endpoints, n.endpoint()) {
			endpoints = append(endpoints, n.endpoint())
		}
	}
	return endpoints[:min(len(endpoints), maxEndpoints)]
}

// Members returns the members among the given Kubernetes Nodes that the database lacks. It contacts
// only the machines of Nodes whose names it does not know. Without Nodes, it returns the
// machines that have replaced the control plane.
func (o Observer) Members(ctx context.Context, nodes []kubeprobe.Node) (members []Member) {
	s := &survey{dialer: o.Dialer, creds: o.Credentials}
	if len(nodes) == 0 {
		s, _ = o.readMachines(ctx, cluster.Filter(o.Stored.Machines, func(m *cloud.Machine) bool { return m.Status.Connected }))
		o.addReplacements(ctx, s)
	}
	o.resolve(ctx, s, o.unbound(membersOf(nodes))) // A Node whose machine cannot be read is not known to be a member.
	for _, n := range o.ofCluster(s.nodes) {
		bound := slices.ContainsFunc(o.Stored.Machines, func(m *cloud.Machine) bool { return isMachine(n, m) })
		if !bound && o.slotInState(n) == "" {
			members = append(members, Member{n})
		}
	}
	return members
}

// unbound returns the listed members that may not be bound machines. That includes one with the name
// of an unreachable instance, because its replacement has the same name.
func (o Observer) unbound(listed []member) []member {
	known := cluster.Filter(o.Stored.Machines, func(m *cloud.Machine) bool { return m.Status.Connected || !cluster.Provisioned(m) })
	return cluster.Filter(listed, func(e member) bool { return !slices.ContainsFunc(known, e.names) })
}

// addReplacements adds to s the control-plane machines that the tenant lacks, provided that their etcd
// works, and reports whether there are any. If they have replaced all those that the database knows, none
// of those can list them. It searches the unassigned machines, the instances, and the Nodes at the
// endpoints that the machines in s use.
func (o Observer) addReplacements(ctx context.Context, s *survey) bool {
	var addresses []string
	for _, m := range o.Unassigned {
		addresses = append(addresses, m.Spec.ManagementAddress)
	}
	for _, address := range slices.Sorted(maps.Keys(o.Instances)) {
		if !slices.ContainsFunc(o.Stored.Machines, func(m *cloud.Machine) bool { return cloud.HasAddress(m, address) }) {
			addresses = append(addresses, address)
		}
	}
	found := &survey{dialer: o.Dialer, creds: o.Credentials}
	nodes, errs := inParallel(addresses, func(address string) (*node, error) {
		ctx, cancel := context.WithTimeout(ctx, searchTimeout)
		defer cancel()
		return found.read(ctx, address)
	})
	for i, n := range nodes {
		if errs[i] == nil {
			found.add(n)
		}
	}
	o.resolve(ctx, found, o.unbound(s.nodesAt(ctx, o.Secrets, o.endpoints(s.nodes)...)))
	found.nodes = cluster.Filter(o.ofCluster(found.nodes), (*node).isControlPlane)
	if _, _, err := found.etcdMembers(ctx); err != nil {
		return false
	}
	for _, n := range found.nodes {
		s.add(n)
	}
	return true
}

// resolve adds to s those of the listed members that can be read in time.
func (o Observer) resolve(ctx context.Context, s *survey, listed []member) {
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	members := slices.Clone(listed)
	for i, e := range members {
		members[i].addresses = o.dialable(e.addresses)
	}
	_ = s.resolve(ctx, members)
}

// dialable returns the addresses of a listed member that the server may contact. It omits host names,
// link-local addresses and, unless the tenant's machines are there too, the server's own loopback.
func (o Observer) dialable(addresses []string) []string {
	onLoopback := slices.ContainsFunc(o.Stored.Machines, func(m *cloud.Machine) bool {
		ip, err := netip.ParseAddr(cloud.HostOf(m))
		return err == nil && ip.IsLoopback()
	})
	addresses = cluster.Filter(addresses, func(address string) bool {
		ip, err := netip.ParseAddr(address)
		return err == nil && (ip.IsGlobalUnicast() || (ip.IsLoopback() && onLoopback))
	})
	return addresses[:min(len(addresses), maxMemberAddresses)]
}

// mayHaveInstance reports whether a provider may still hold an instance of m that the user has not
// abandoned. The server has a list of instances only for Atlas, and assumes that any other still exists.
func (o Observer) mayHaveInstance(m *cloud.Machine) bool {
	slot := cluster.Slot(m)
	removal := o.Stored.Removals.Of(slot)
	givenUp := m.Deleting() || (removal != nil && removal.Committed)
	if !cluster.Provisioned(m) || givenUp {
		return false
	}
	if o.Instances == nil || m.Labels[cloudv1.LabelProvider] != cloud.ClassAtlas {
		return true
	}
	return slices.Contains(slices.Collect(maps.Values(o.Instances)), slot)
}

// belongs reports whether n is configured for the tenant's cluster. Every worker knows the cluster's ID,
// so a control-plane machine must also have the key of the Talos CA.
func (o Observer) belongs(n *node) bool {
	bundle := o.Secrets.Bundle()
	if n.config.Cluster().ID() != bundle.Cluster.ID {
		return false
	}
	if !n.isControlPlane() && !n.config.Machine().Type().IsControlPlane() {
		return true
	}
	ca := n.config.Machine().Security().IssuingCA()
	return ca != nil && bytes.Equal(ca.Key, bundle.Certs.OS.Key)
}

// ofCluster returns the nodes that belong to the tenant's cluster, in a stable order.
func (o Observer) ofCluster(nodes []*node) []*node {
	nodes = cluster.Filter(nodes, o.belongs)
	slices.SortFunc(nodes, compareNodes)
	return nodes
}

// slotInState returns the slot of the instance in the OpenTofu state that has the address of n, or "".
func (o Observer) slotInState(n *node) string {
	for _, instance := range o.Stored.Apply.Provisioned {
		if cloud.SameAddress(instance.Address, n.address.String()) {
			return instance.Slot
		}
	}
	return ""
}

// isMachine reports whether n is the hardware of m. Only hardware without identifiers is known by its address.
func isMachine(n *node, m *cloud.Machine) bool {
	if m.Status.Hardware.Identity().IsZero() {
		return cloud.HasAddress(m, n.address.String())
	}
	return cloud.HasHardware(m, n.Hardware.Identity())
}

// names reports whether e has the hostname of m.
func (e member) names(m *cloud.Machine) bool {
	short, _, _ := strings.Cut(e.name, ".")
	return strings.EqualFold(short, m.Status.Network.Hostname)
}

// wasReset reports whether the hardware of m is in maintenance mode.
func (o Observer) wasReset(ctx context.Context, m *cloud.Machine) bool {
	c, err := o.Dialer.Once().DialMaintenance(m.Spec.ManagementAddress)
	if err != nil {
		return false
	}
	defer c.Close()
	if err := c.Verify(ctx, m.Status.Hardware.Identity()); err != nil {
		return false
	}
	status, err := c.Status(ctx)
	return err == nil && status.Maintenance
}

// Snapshot returns the stored tenant with the observed statuses of its machines.
func (c *Cluster) Snapshot() *cluster.Snapshot {
	s := *c.Stored
	s.Machines = nil
	for _, stored := range c.Stored.Machines {
		m := new(*stored)
		if n := c.running[m.Name]; n != nil {
			n.updateStatus(&m.Status)
		}
		s.Machines = append(s.Machines, m)
	}
	return allocate.WithSettings(&s)
}

// Differences lists how the cluster differs from the stored tenant, and the stored requests that would
// change it. It is empty only if resuming the tenant would change no machine.
func (c *Cluster) Differences() (fields []meta.FieldDifference) {
	add := func(field, stored, observed string) {
		if stored != observed {
			fields = append(fields, meta.FieldDifference{Field: field, Stored: stored, Observed: observed})
		}
	}
	s := c.Snapshot()
	nodes := slices.Concat(slices.Collect(maps.Values(c.running)), c.unknown)
	if len(nodes) > 0 {
		add("spec.kubernetesVersion", s.Tenant.Spec.KubernetesVersion, distinct(nodes, func(n *node) string { return n.KubernetesVersion }))
	}
	for _, g := range s.Groups {
		if members := c.nodesOf(g); len(members) > 0 {
			observed := distinct(members, func(n *node) string { return n.TalosVersion })
			add("Talos version of "+cluster.GroupName(g), talosVersionOf(s.Tenant, g), observed)
		}
	}
	for _, role := range []cloudv1.Role{cloudv1.RoleControlPlane, cloudv1.RoleWorker} {
		running := cluster.Filter(nodes, func(n *node) bool { return n.Role == role })
		silent := cluster.Filter(c.silent, func(m *cloud.Machine) bool { return m.Labels[cloudv1.LabelRole] == string(role) })
		add(string(role)+" members", strconv.Itoa(s.Desired(role)), strconv.Itoa(len(running)+len(silent)))
	}
	for _, m := range c.left {
		add("machine "+cluster.Slot(m), "member", "not a member")
	}
	for _, m := range c.silent {
		add("machine "+cluster.Slot(m), "member", "unreachable")
	}
	for _, n := range c.unknown {
		add("machine "+n.String(), "", "member")
	}
	for _, name := range c.unread {
		add("machine "+name, "", "unreachable")
	}
	for _, slot := range provision.Discarded(s, c.Modules) {
		add("destruction of instance "+slot, "pending", "")
	}
	plan := &Plan{Tenant: s.Tenant, Patches: s.Patches, secrets: c.Secrets}
	leaving := allocate.Surplus(s, c.Modules)
	for _, m := range s.Machines {
		slot := cluster.Slot(m)
		if n, g := c.running[m.Name], s.Group(cluster.GroupOf(m)); n != nil && g != nil {
			digest, schematic := plan.desired(g, m)
			add("configuration of "+slot, fmt.Sprintf("%.12s", digest), fmt.Sprintf("%.12s", n.ConfigDigest))
			add("schematic of "+slot, cmp.Or(schematic, n.Schematic.ID), n.Schematic.ID)
		}
		if slices.Contains(leaving, m) {
			add("removal of "+slot, "pending", "")
		}
		if m.Spec.Restart.Pending() {
			add("restart of "+slot, "pending", "")
		}
	}
	if s.Restore != nil {
		add("restore of etcd snapshot "+s.Restore.Spec.Snapshot, "pending", "")
	}
	return fields
}

// desired returns the digest of the configuration that m should run, and the schematic that it should
// change to, if any.
func (p *Plan) desired(g *cloud.NodeGroup, m *cloud.Machine) (digest, schematic string) {
	const invalid = "invalid"
	policy, err := talos.InstallPolicyOf(p.Tenant, p.Patches, g)
	if err != nil {
		return invalid, ""
	}
	text, _, err := p.generateFor(g, policy, m)
	if err == nil {
		digest, err = machineapi.ConfigDigest(text)
	}
	if err != nil {
		return invalid, ""
	}
	return digest, policy.NextSchematic(m.Status.Schematic, m.Status.Install == nil)
}

// nodesOf returns the running machines that are bound to g.
func (c *Cluster) nodesOf(g *cloud.NodeGroup) (nodes []*node) {
	for _, m := range c.Stored.Members(cluster.GroupName(g)) {
		if n := c.running[m.Name]; n != nil {
			nodes = append(nodes, n)
		}
	}
	return nodes
}

func talosVersionOf(t *cloud.Tenant, g *cloud.NodeGroup) string {
	return cmp.Or(g.Spec.TalosVersion, t.Spec.TalosVersion)
}

// distinct joins the different values that the nodes have.
func distinct(nodes []*node, value func(*node) string) string {
	var values []string
	for _, n := range nodes {
		values = append(values, value(n))
	}
	slices.Sort(values)
	return strings.Join(slices.Compact(values), ", ")
}
