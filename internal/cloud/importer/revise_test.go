package importer

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/siderolabs/talos/pkg/machinery/config/configloader"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/kernel/publishers"
)

// testRules stands in for the rules of package api, which imports this one. It rejects configurations
// that mention "rejected".
type testRules struct{ cloud.TalosRules }

func (testRules) CheckTalosVersion(version string) error          { return talos.CheckTalosVersion(version) }
func (testRules) CheckPatch(patch string) error                   { return talos.CheckPatch(patch) }
func (testRules) Settings(cloud.ConfigCheck) cloud.ConfigSettings { return cloud.ConfigSettings{} }

func (testRules) CheckVersions(talosVersion, kubernetesVersion string) error {
	return talos.CheckVersions(talosVersion, kubernetesVersion)
}

func (testRules) CheckConfig(c cloud.ConfigCheck) error {
	if strings.Contains(strings.Join(c.Patches, ""), "rejected") {
		return errors.New("a setting is rejected")
	}
	return nil
}

// observedCluster returns the tenant "home", whose database matches a control plane and two workers.
func observedCluster(t *testing.T) *Cluster {
	t.Helper()
	nodes := running(t, "1.12", nil, nil)
	for i, n := range nodes {
		n.Network.Hostname = fmt.Sprint("node", i)
	}
	p := must(newPlan("home", nodes))
	s := &cluster.Snapshot{Tenant: p.Tenant, Groups: p.Groups, Patches: p.Patches, Apply: &apply.Record{}}
	c := &Cluster{Stored: s, Secrets: p.secrets, Modules: provider.Default(), running: map[string]*node{}}
	c.Rules = cloud.Rules{Talos: testRules{}, Providers: c.Modules}
	for _, m := range p.Machines {
		s.Machines = append(s.Machines, m.Machine)
		c.running[m.Name] = m.node
	}
	return c
}

// moveWorkersToOpenStack turns the workers of c into instances.
func moveWorkersToOpenStack(c *Cluster) {
	s := c.Stored
	s.Groups[1].Spec.ProviderClass = "openstack"
	s.Groups[1].Spec.ProviderConfig = []byte(`{"image":"i","flavor":"f","network":"n"}`)
	for _, m := range s.Machines[1:] {
		m.Annotations[cluster.AnnotationOrigin] = cluster.OriginProvider
		s.Apply.Provisioned = append(s.Apply.Provisioned, apply.ProvisionedMachine{Slot: cluster.Slot(m), Address: m.Spec.ManagementAddress})
	}
}

// forgetLastWorker takes the last worker out of the database of c, and returns its node.
func forgetLastWorker(c *Cluster) *node {
	s := c.Stored
	m := s.Machines[2]
	n := c.running[m.Name]
	delete(c.running, m.Name)
	c.unknown = append(c.unknown, n)
	s.Machines = s.Machines[:2]
	s.Groups[1].Spec.Count = 1
	s.Apply.Provisioned = slices.DeleteFunc(s.Apply.Provisioned, func(p apply.ProvisionedMachine) bool { return p.Slot == cluster.Slot(m) })
	return n
}

// summarize returns the refusal, or else the effects and slots or hostnames of the consequences.
func summarize(list []meta.Consequence, refusal error) string {
	if refusal != nil {
		return "refused: " + refusal.Error()
	}
	var parts []string
	for _, c := range list {
		name := c.Name
		if c.Kind == "Machine" {
			name = c.DisplayName
		}
		parts = append(parts, fmt.Sprint(c.Effect, " ", name))
	}
	return "[" + strings.Join(parts, ", ") + "]"
}

func previewAccept(c *Cluster) string {
	r, err := c.Accept()
	if err != nil {
		return summarize(nil, err)
	}
	return summarize(r.Consequences(), nil)
}

func TestPreviewsNameInstances(t *testing.T) {
	const last = "home-worker-1"
	for name, tc := range map[string]struct {
		change          func(*Cluster)
		listed          []member
		accept, enforce string
	}{
		"created after the backup": {
			change: func(c *Cluster) { forgetLastWorker(c) },
			listed: []member{{name: "node2"}},
			accept: "delete it at the provider", enforce: "[abandon node2]",
		},
		"created after the backup, in a slot that is to be filled": {
			change: func(c *Cluster) {
				forgetLastWorker(c).Network.Hostname = "home-" + last
				c.Stored.Groups[1].Spec.Count = 2
			},
			accept: "delete it at the provider", enforce: "created again under the same name",
		},
		"replaced after the backup": {
			change: func(c *Cluster) {
				m := c.Stored.Machines[2]
				successor := c.running[m.Name]
				successor.address.Host = "10.0.0.9"
				delete(c.running, m.Name)
				c.silent = []*cloud.Machine{m}
				c.unknown = []*node{successor}
			},
			accept: "stopped or destroyed", enforce: "created again under the same name",
		},
		"created after the backup, and stopped": {
			change: func(*Cluster) {},
			listed: []member{{name: "node1"}, {name: "late"}, {name: "late.example.com"}},
			accept: "[abandon late]", enforce: "[abandon late]",
		},
		"an Atlas VM that can be taken over": {
			change: func(c *Cluster) { c.Instances = map[string]string{forgetLastWorker(c).address.Host: last} },
			accept: "[]", enforce: "[]",
		},
		"an Atlas VM that never joined": {
			change: func(c *Cluster) { c.Instances = map[string]string{"10.0.0.9": "home-worker-2"} },
			accept: "[abandon home-worker-2]", enforce: "[abandon home-worker-2]",
		},
		"a stopped Atlas VM of a metal tenant": {
			change: func(c *Cluster) {
				c.Instances = map[string]string{"10.0.0.9": "later-0"}
				c.Stored.Groups[1].Spec.ProviderClass = "metal"
				c.Stored.Groups[1].Spec.ProviderConfig = nil
			},
			listed: []member{{name: "late"}},
			accept: "[abandon later-0]", enforce: "[abandon later-0]",
		},
		"in a node group that the database lacks": {
			change: func(c *Cluster) {
				forgetLastWorker(c).Platform = "openstack"
				c.Stored.Groups[1].Spec.ProviderClass = "metal"
				c.Stored.Groups[1].Spec.ProviderConfig = nil
			},
			accept: "[abandon node2]", enforce: "[abandon node2]",
		},
		"being created during the backup": {
			change: func(c *Cluster) {
				c.Stored.Groups[1].Spec.Count = 3
				c.Stored.Apply.DirtySlots = []string{"home-worker-2"}
			},
			accept: "[delete-disk home-worker-2]", enforce: "[]",
		},
		"tainted in the backup": {
			change: func(c *Cluster) { c.Stored.Apply.Provisioned[1].Tainted = true },
			accept: "its creation failed", enforce: "[]",
		},
		"deleted with force": {
			change: func(c *Cluster) {
				m := c.Stored.Machines[2]
				delete(c.running, m.Name)
				c.left = []*cloud.Machine{m}
				c.lost = c.left
			},
			accept: "[delete-disk " + last + "]", enforce: "[]",
		},
	} {
		c := observedCluster(t)
		moveWorkersToOpenStack(c)
		tc.change(c)
		c.unread = c.unreadInstances(tc.listed)
		if got := previewAccept(c); !strings.Contains(got, tc.accept) {
			t.Errorf("%s: accepting: %s, want %s", name, got, tc.accept)
		}
		if got := summarize(c.Abandoned(), c.CheckEnforce()); !strings.Contains(got, tc.enforce) {
			t.Errorf("%s: enforcing: %s, want %s", name, got, tc.enforce)
		}
	}
}

func reconfigure(t *testing.T, n *node, patch string) {
	t.Helper()
	if err := n.setConfig(must(configloader.NewFromBytes(must(talos.Patch(n.text, []string{patch}))))); err != nil {
		t.Fatal(err)
	}
}

func TestAcceptValidates(t *testing.T) {
	for name, tc := range map[string]struct {
		machine     int
		patch, want string
	}{
		"valid": {patch: `machine: {nodeLabels: {a: b}}`, want: "[]"},
		"an endpoint in the pod network": {
			patch: `cluster: {controlPlane: {endpoint: "https://10.244.0.1:6443"}}`,
			want:  `tenant "home": spec.controlPlaneEndpoint`,
		},
		"a large patch": {
			machine: 2, patch: `machine: {files: [{op: create, path: /var/a, content: ` + strings.Repeat("a", 257<<10) + `}]}`,
			want: `config patch "zz-observed-001-machine-2-settings": spec.patch`,
		},
		"an invalid configuration": {machine: 2, patch: `machine: {nodeLabels: {a: rejected}}`, want: "a setting is rejected"},
	} {
		c := observedCluster(t)
		reconfigure(t, c.running[c.Stored.Machines[tc.machine].Name], tc.patch)
		if got := previewAccept(c); !strings.Contains(got, tc.want) {
			t.Errorf("%s: %.500s, want %s", name, got, tc.want)
		}
	}
}

func TestAcceptDoesNotPinTheEndpointOfALostMachine(t *testing.T) {
	for _, tc := range []struct {
		endpoint     string
		dead, pinned bool
	}{
		{endpoint: "https://192.0.2.99:6443", pinned: true},
		{endpoint: "https://192.0.2.99:6443", dead: true},
		{endpoint: "https://192.0.2.99:443", dead: true, pinned: true},
		{endpoint: "https://balancer.example.com:6443", dead: true, pinned: true},
	} {
		c := observedCluster(t)
		c.Stored.Tenant.Spec.ControlPlaneEndpoint = ""
		if tc.dead {
			c.deadEndpoints = []string{tc.endpoint}
		}
		n := c.running[c.Stored.Machines[0].Name]
		reconfigure(t, n, `cluster: {controlPlane: {endpoint: "`+tc.endpoint+`"}}`)
		r := c.newRevision()
		r.cluster = c
		r.acceptEndpoint([]*node{n})
		got := r.Tenant.Spec.ControlPlaneEndpoint
		if (got == tc.endpoint) != tc.pinned || !strings.Contains(r.Description(), tc.endpoint) {
			t.Errorf("%+v: the endpoint is %q; description: %s", tc, got, r.Description())
		}
	}
}

func TestAcceptValidatesNodeGroups(t *testing.T) {
	c := observedCluster(t)
	empty := newGroup(c.Stored.Tenant, "former", cloudv1.RoleControlPlane)
	empty.Spec.Count = 1
	c.Stored.Groups = append(c.Stored.Groups, empty)
	if got := previewAccept(c); !strings.Contains(got, `node group "former": spec.count`) {
		t.Errorf("accepting a control-plane group without machines: %s", got)
	}
}

func TestAdoptValidates(t *testing.T) {
	c := observedCluster(t)
	n := forgetLastWorker(c)
	reconfigure(t, n, `machine: {nodeLabels: {a: rejected}}`)
	_, first := c.Adopt(Member{n})
	_, second := c.Adopt(Member{n})
	if !errors.Is(first, cloud.ErrRefused) || fmt.Sprint(first) != fmt.Sprint(second) {
		t.Errorf("Adopt returned %v and then %v, want the same refusal twice", first, second)
	}
}

func TestAcceptKeepsExtensionsByName(t *testing.T) {
	for _, args := range [][]string{nil, {"quiet"}} {
		c := observedCluster(t)
		c.Stored.Tenant.Spec.Extensions = []string{"zfs"}
		observed := publishers.Schematic{Extensions: []string{"iscsi-tools", "zfs"}, KernelArgs: args}
		for _, n := range c.running {
			n.Schematic.ID, n.Schematic.Extensions = observed.ID(), observed.Extensions
		}
		for _, g := range c.Stored.Groups {
			g.Spec.Schematic = ""
		}
		r := must(c.Accept())
		for _, g := range r.Groups {
			pinned := g.Spec.Schematic != ""
			if cloud.GroupSchematic(r.Tenant, g) != observed.ID() || pinned != (args != nil) {
				t.Errorf("arguments %v: got the extensions %v and the schematic %q", args, r.Tenant.Spec.Extensions, g.Spec.Schematic)
			}
		}
	}
}
