package importer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/config/encoder"
	"github.com/siderolabs/talos/pkg/machinery/config/generate/secrets"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

const kubernetesTimeout = 10 * time.Second

// node is a running machine.
type node struct {
	machineapi.Observation
	address  cloudv1.MachineAddress
	explicit bool // the request names this address
	config   config.Provider
	text     []byte // the canonical encoding of config
	tree     tree
}

func (n *node) String() string { return fmt.Sprintf("%s (%s)", n.Network.Hostname, n.address) }

func (n *node) isControlPlane() bool { return n.Role == cloudv1.RoleControlPlane }

func (n *node) endpoint() string {
	return strings.TrimSuffix(n.config.Cluster().Endpoint().String(), "/")
}

// compareNodes sorts the control plane first.
func compareNodes(a, b *node) int {
	return cmp.Or(cmp.Compare(a.Role, b.Role), cmp.Compare(a.Network.Hostname, b.Network.Hostname), cmp.Compare(a.address.String(), b.address.String()))
}

// updateStatus sets the fields of a machine's status that were observed.
func (n *node) updateStatus(s *cloudv1.MachineStatus) {
	s.Connected, s.DisconnectedAt, s.Maintenance = true, nil, false
	s.Stage, s.Ready, s.Role, s.BootID = n.Stage, n.Ready, n.Role, n.BootID
	s.TalosVersion, s.KubernetesVersion, s.ConfigDigest = n.TalosVersion, n.KubernetesVersion, n.ConfigDigest
	s.Hardware, s.Network, s.Schematic = n.Hardware, n.Network, n.Schematic
	s.Platform, s.SecureBoot = n.Platform, n.SecureBoot
	s.HadDataDisks = s.HadDataDisks || len(talos.SuitableDisks(n.Hardware.BlockDevices)) > 1
}

func hasMachineAndEndpoint(cfg config.Provider) bool {
	raw := cfg.RawV1Alpha1()
	if raw == nil || raw.MachineConfig == nil || raw.ClusterConfig == nil {
		return false
	}
	return raw.ClusterConfig.ControlPlane != nil && raw.ClusterConfig.ControlPlane.Endpoint != nil
}

func (n *node) setConfig(cfg config.Provider) (err error) {
	if !hasMachineAndEndpoint(cfg) {
		return fmt.Errorf("the configuration of %s has no machine section or no control-plane endpoint", n)
	}
	if n.text, err = cfg.EncodeBytes(encoder.WithComments(encoder.CommentsDisabled)); err != nil {
		return fmt.Errorf("encode the configuration of %s: %w", n, err)
	}
	n.config = cfg
	n.tree, err = parseTree(n.text)
	return err
}

// atVirtualIP reports whether n was reached at an address that moves between machines.
func (n *node) atVirtualIP() bool {
	return slices.ContainsFunc(talos.VirtualIPs(n.config), func(vip netip.Addr) bool { return vip.String() == n.address.Host })
}

// secrets returns the cluster's secrets, which only a control-plane machine has.
func (n *node) secrets() (*talos.Secrets, error) {
	bundle := secrets.NewBundleFromConfig(secrets.NewClock(), n.config)
	if bundle.Secrets.SecretboxEncryptionSecret != "" {
		bundle.Secrets.AESCBCEncryptionSecret = "" // A bundle holds only one key; a patch preserves this one.
	}
	s, err := talos.FromBundle(bundle)
	if err != nil {
		return nil, cloud.Refusedf("the configuration of %s: %v", n, err)
	}
	return s, nil
}

// survey finds and reads the machines of a cluster. It changes nothing on them.
type survey struct {
	dialer   machineapi.Dialer
	creds    machineapi.Credentials
	nodes    []*node
	warnings []string
}

// member is a machine according to one of the cluster's own lists.
type member struct {
	name      string
	addresses []string
	remedy    string // how to take it off that list
}

// run fills s.nodes with the cluster's machines, control plane first. It starts from the explicit
// addresses, which must respond, and from the talosconfig's addresses in hints, which need not.
func (s *survey) run(ctx context.Context, explicit, hints []string) error {
	var unreachable []string
	addresses := slices.Concat(explicit, hints)
	nodes, errs := inParallel(addresses, func(address string) (*node, error) { return s.read(ctx, address) })
	for i, n := range nodes {
		switch {
		case errs[i] == nil:
			n.explicit = i < len(explicit)
			s.add(n)
		case i < len(explicit):
			return cloud.Refusedf("%v", errs[i])
		default:
			unreachable = append(unreachable, errs[i].Error())
		}
	}
	if len(s.nodes) == 0 {
		return cloud.Refusedf("no machine in the talosconfig responds: %s", strings.Join(unreachable, "; "))
	}
	complete, err := s.addListedMembers(ctx)
	switch {
	case err != nil:
		return err
	case !complete && len(unreachable) > 0:
		return cloud.Refusedf("%s", strings.Join(unreachable, "; "))
	case !complete:
		s.warnings = append(s.warnings, "neither Kubernetes nor cluster discovery lists the workers, so only those in the talosconfig or the request were found")
	}
	for _, problem := range unreachable {
		s.warnings = append(s.warnings, "ignored an address in the talosconfig: "+problem)
	}
	slices.SortFunc(s.nodes, compareNodes)
	for _, n := range s.nodes {
		if n.atVirtualIP() {
			return cloud.Refusedf("%s was reached only at a virtual IP; add its own address to the nodes", n)
		}
		if first := s.nodes[0]; n.config.Cluster().ID() != first.config.Cluster().ID() {
			return cloud.Refusedf("%s and %s belong to different clusters", first, n)
		}
	}
	return s.checkNothingStaged(ctx)
}

// checkNothingStaged returns an error if a machine would boot with another configuration than the one
// that it runs. Only the running one is imported, so Freehold would overwrite the other.
func (s *survey) checkNothingStaged(ctx context.Context) error {
	digests, errs := inParallel(s.nodes, func(n *node) (digest string, err error) {
		err = s.call(ctx, n, func(c *machineapi.Client) (err error) {
			digest, err = c.PersistentConfigDigest(ctx)
			return err
		})
		return digest, err
	})
	for i, n := range s.nodes {
		if errs[i] != nil {
			return cloud.Refusedf("%s: %v", n, errs[i])
		}
		if digests[i] != "" && digests[i] != n.ConfigDigest {
			return cloud.Refusedf("%s has a staged configuration, or runs one in try mode; reboot it to use the saved configuration, "+
				`or keep the running one by applying it with "talosctl apply-config --mode no-reboot"`, n)
		}
	}
	return nil
}

// addListedMembers adds the machines that etcd, Kubernetes and cluster discovery list. complete is false
// if only etcd's list was available, which omits the workers.
func (s *survey) addListedMembers(ctx context.Context) (complete bool, err error) {
	var discovered []member
	_ = s.call(ctx, s.nodes[0], func(c *machineapi.Client) error { // Discovery is optional.
		list, err := c.ClusterMembers(ctx)
		for _, m := range list {
			discovered = append(discovered, member{m.Hostname, m.Addresses, "wait up to 30 minutes for cluster discovery to drop it"})
		}
		return err
	})
	if !slices.ContainsFunc(s.nodes, (*node).isControlPlane) {
		if err := s.resolve(ctx, discovered); err != nil {
			return false, err
		}
	}
	etcd, via, err := s.etcdMembers(ctx)
	if err != nil {
		return false, err
	}
	kubernetes := s.kubernetesNodes(ctx, via)
	for _, list := range [][]member{etcd, kubernetes, discovered} {
		if err := s.resolve(ctx, list); err != nil {
			return false, err
		}
	}
	// A machine that cannot reach the discovery service still lists itself.
	return len(kubernetes) > 0 || len(discovered) > 1, nil
}

// etcdMembers returns the members of etcd, and the machine that listed them.
func (s *survey) etcdMembers(ctx context.Context) (members []member, via *node, err error) {
	err = errors.New("no control-plane machine was found; add one to the nodes")
	for _, n := range s.nodes {
		if !n.isControlPlane() {
			continue
		}
		var list []machineapi.EtcdMember
		err = s.call(ctx, n, func(c *machineapi.Client) (err error) {
			list, err = c.EtcdMembers(ctx)
			return err
		})
		for _, e := range list {
			m := member{name: e.Name, remedy: fmt.Sprintf(`run "talosctl etcd remove-member %016x"`, e.ID)}
			for _, text := range slices.Concat(e.PeerURLs, e.ClientURLs) {
				if u, err := url.Parse(text); err == nil && !slices.Contains(m.addresses, u.Hostname()) {
					m.addresses = append(m.addresses, u.Hostname())
				}
			}
			members = append(members, m)
		}
		if len(members) > 0 {
			return members, n, nil
		}
	}
	return nil, nil, cloud.Refusedf("the cluster must be bootstrapped and etcd must have quorum: %v", cmp.Or(err, errors.New("etcd has no members")))
}

// kubernetesNodes returns the cluster's Talos Nodes, or nil if the Kubernetes API is unavailable.
func (s *survey) kubernetesNodes(ctx context.Context, via *node) []member {
	bundle, err := via.secrets()
	if err != nil {
		return nil // newPlan reports unusable secrets later.
	}
	own := net.JoinHostPort(via.address.Host, fmt.Sprint(via.config.Cluster().LocalAPIServerPort()))
	return s.nodesAt(ctx, bundle, via.endpoint(), "https://"+own)
}

// nodesAt is like kubernetesNodes, and asks the first of the endpoints that responds.
func (s *survey) nodesAt(ctx context.Context, bundle *talos.Secrets, endpoints ...string) (members []member) {
	t, err := s.kubernetesTarget(bundle)
	if err != nil {
		return nil
	}
	for _, endpoint := range endpoints {
		t.Endpoint = endpoint
		members, err = talosNodes(ctx, t)
		if err == nil {
			return members
		}
	}
	s.warnings = append(s.warnings, fmt.Sprintf("cannot list the Kubernetes Nodes: %v", err))
	return nil
}

// responds reports whether one of the cluster's API servers is at endpoint, whether or not it is ready.
func (s *survey) responds(ctx context.Context, bundle *talos.Secrets, endpoint string) bool {
	t, err := s.kubernetesTarget(bundle)
	t.Endpoint = endpoint
	return err == nil && kubeprobe.Probe(ctx, t, kubernetesTimeout).Available
}

// kubernetesTarget returns a target that lacks only its endpoint.
func (s *survey) kubernetesTarget(bundle *talos.Secrets) (t kubeprobe.Target, err error) {
	t.Dial = s.dialer
	t.CA, t.Certificate, t.Key, err = bundle.KubernetesCredentials("freehold:import", time.Hour)
	return t, err
}

func talosNodes(ctx context.Context, t kubeprobe.Target) ([]member, error) {
	ctx, cancel := context.WithTimeout(ctx, kubernetesTimeout)
	defer cancel()
	client, err := kubeprobe.NewClient(t)
	if err != nil {
		return nil, err
	}
	defer client.Close()
	nodes, err := client.Nodes(ctx)
	return membersOf(nodes), err
}

// membersOf converts Nodes, except those that report an operating system other than Talos.
func membersOf(nodes []kubeprobe.Node) (members []member) {
	for _, n := range nodes {
		m := member{name: n.Metadata.Name, remedy: fmt.Sprintf(`run "kubectl delete node %s"`, n.Metadata.Name)}
		for _, a := range n.Status.Addresses {
			if strings.HasSuffix(a.Type, "IP") {
				m.addresses = append(m.addresses, a.Address)
			}
		}
		if system := n.Status.NodeInfo.OSImage; system == "" || strings.HasPrefix(system, "Talos") {
			members = append(members, m)
		}
	}
	return members
}

// resolve reads the members that have not been reached at one of their own addresses yet. If that
// fails for a member that was already reached another way, such as through a load balancer, resolve
// keeps that route.
func (s *survey) resolve(ctx context.Context, members []member) error {
	nodes, errs := inParallel(members, func(m member) (*node, error) {
		short, _, _ := strings.Cut(m.name, ".")
		named := slices.DeleteFunc(slices.Clone(s.nodes), func(n *node) bool { return !strings.EqualFold(n.Network.Hostname, short) })
		reached := slices.ContainsFunc(named, func(n *node) bool {
			return !n.atVirtualIP() && (n.explicit || slices.Contains(m.addresses, n.address.Host))
		})
		if reached {
			return nil, nil
		}
		var cause error
		for _, address := range m.addresses {
			n, err := s.read(ctx, address)
			if err == nil && !n.atVirtualIP() {
				return n, nil
			}
			cause = cmp.Or(cause, err)
		}
		if len(named) > 0 {
			return nil, nil
		}
		return nil, cloud.Refusedf("cannot read cluster member %s: %v; start it, add a reachable address to the nodes or, if it is gone, %s",
			m.name, cmp.Or(cause, errors.New("it has no address of its own")), m.remedy)
	})
	for _, n := range nodes {
		if n != nil {
			s.add(n)
		}
	}
	return cmp.Or(errs...)
}

// add adds n to the survey. If the machine is already known, add keeps the better of the two addresses.
// It compares boot IDs, which differ even between machines with equal hardware IDs.
func (s *survey) add(n *node) {
	i := slices.IndexFunc(s.nodes, func(o *node) bool { return o.BootID == n.BootID })
	if i < 0 {
		s.nodes = append(s.nodes, n)
	} else if n.hasBetterAddressThan(s.nodes[i]) {
		s.nodes[i] = n
	}
}

// hasBetterAddressThan compares two routes to the same machine. A virtual IP is always replaced. So
// is an address that the machine does not own, such as a load balancer's, unless the request names it.
func (n *node) hasBetterAddressThan(old *node) bool {
	if old.atVirtualIP() {
		return true
	}
	if old.explicit || n.atVirtualIP() {
		return false
	}
	return !slices.Contains(old.Network.Addresses, old.address.Host)
}

func (s *survey) read(ctx context.Context, address string) (n *node, err error) {
	n = &node{}
	if n.address, err = cloudv1.ParseMachineAddress(strings.TrimPrefix(address, "https://")); err != nil {
		return nil, fmt.Errorf("address %.100q: %w", address, err)
	}
	return n, s.call(ctx, n, func(c *machineapi.Client) (err error) {
		if n.Observation, err = c.Observe(ctx); err != nil {
			return err
		}
		cfg, err := c.Config(ctx)
		if err != nil {
			return err
		}
		if n.BootID == "" {
			return fmt.Errorf("%s did not report its boot ID", n)
		}
		return n.setConfig(cfg)
	})
}

// call runs f on a single connection to n, after verifying its hardware identity if that is known.
func (s *survey) call(ctx context.Context, n *node, f func(*machineapi.Client) error) error {
	c, err := s.dialer.Once().DialSecured(n.address.String(), s.creds)
	if err != nil {
		return err
	}
	defer c.Close()
	if err := c.Verify(ctx, n.Hardware.Identity()); err != nil {
		return err
	}
	return f(c)
}

func inParallel[In, Out any](items []In, f func(In) (Out, error)) ([]Out, []error) {
	results := make([]Out, len(items))
	errs := make([]error, len(items))
	cluster.ForEach(items, func(i int, item In) { results[i], errs[i] = f(item) })
	return results, errs
}
