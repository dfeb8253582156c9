package cloud_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/apimachinery/pkg/util/validation/field"
	"pgregory.net/rapid"

	cloudv1 "freehold.dev/freehold/api/cloud"
	. "freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/testkit/property"
)

// fakeTalos supports Talos 1.11 and 1.12, and rejects patches that contain marker words.
type fakeTalos struct{}

func (fakeTalos) CheckTalosVersion(v string) error {
	if !strings.HasPrefix(v, "1.12.") && !strings.HasPrefix(v, "1.11.") {
		return fmt.Errorf("Talos %s is not known", v)
	}
	return nil
}

func (fakeTalos) CheckVersions(talos, kubernetes string) error {
	if strings.HasPrefix(kubernetes, "1.29.") || strings.HasPrefix(talos, "1.11.") && strings.HasPrefix(kubernetes, "1.35.") {
		return errors.New("incompatible versions")
	}
	return nil
}

func (fakeTalos) CheckTalosUpgrade(from, to string) error { return checkNoDowngrade(from, to) }

func (fakeTalos) CheckKubernetesUpgrade(from, to string) error { return checkNoDowngrade(from, to) }

func checkNoDowngrade(from, to string) error {
	if to < from {
		return fmt.Errorf("cannot downgrade from %s to %s", from, to)
	}
	return nil
}

func (fakeTalos) CheckPatch(p string) error {
	if strings.Contains(p, "broken") {
		return errors.New("unknown keys")
	}
	return nil
}

func (fakeTalos) CheckConfig(c ConfigCheck) error {
	for _, p := range c.Patches {
		if strings.Contains(p, "invalid for "+string(c.Role)) {
			return errors.New("does not validate")
		}
	}
	return nil
}

func (fakeTalos) Settings(ConfigCheck) ConfigSettings { return ConfigSettings{} }

type fakeProviders struct{}

func (fakeProviders) Classes() []string { return []string{"metal"} }

func (fakeProviders) CheckConfig(_ string, config json.RawMessage, _ int, at *field.Path) field.ErrorList {
	if strings.Contains(string(config), "color") {
		return field.ErrorList{field.Forbidden(at.Child("color"), "no such field")}
	}
	return nil
}

func (fakeProviders) NeedsEndpoint(string) bool      { return false }
func (fakeProviders) Warnings(string, bool) []string { return nil }

var rules = Rules{Talos: fakeTalos{}, Providers: fakeProviders{}}

func tenant(change ...func(*Tenant)) *Tenant {
	t := &Tenant{Spec: cloudv1.TenantSpec{
		KubernetesVersion: "1.35.0", TalosVersion: "1.12.6", ControlPlaneEndpoint: "https://prod.example.com:6443",
		PodNetwork: []string{"10.244.0.0/16"}, ServiceNetwork: []string{"10.96.0.0/12"},
	}}
	t.Name = "prod"
	for _, c := range change {
		c(t)
	}
	return t
}

func group(change ...func(*NodeGroup)) *NodeGroup {
	g := &NodeGroup{Spec: cloudv1.NodeGroupSpec{Count: 3, ProviderClass: "metal"}}
	g.Name = "prod/cp"
	g.Labels = map[string]string{cloudv1.LabelRole: "controlplane"}
	for _, c := range change {
		c(g)
	}
	return g
}

func machine(labels map[string]string) *Machine {
	m := &Machine{Spec: cloudv1.MachineSpec{ManagementAddress: "10.0.0.9"}}
	m.Name = "a1b2c3d4-e5f6-7890-abcd-ef1234567890"
	m.Labels = labels
	return m
}

func paths(errs field.ErrorList) []string {
	var out []string
	for _, e := range errs {
		out = append(out, e.Field)
	}
	slices.Sort(out)
	return slices.Compact(out)
}

func expect(t *testing.T, errs field.ErrorList, want ...string) {
	t.Helper()
	slices.Sort(want)
	if diff := cmp.Diff(want, paths(errs)); diff != "" {
		t.Errorf("invalid fields (-want +got):\n%s\n%v", diff, errs)
	}
}

func TestValidateTenant(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*Tenant)
		want   []string
	}{
		"valid":                  {func(*Tenant) {}, nil},
		"no networks":            {func(t *Tenant) { t.Spec.PodNetwork, t.Spec.ServiceNetwork = nil, nil }, nil},
		"no endpoint":            {func(t *Tenant) { t.Spec.ControlPlaneEndpoint = "" }, nil},
		"dual stack":             {func(t *Tenant) { t.Spec.PodNetwork = []string{"10.244.0.0/16", "fd00:10::/56"} }, nil},
		"no versions":            {func(t *Tenant) { t.Spec.TalosVersion, t.Spec.KubernetesVersion = "", "" }, []string{"spec.kubernetesVersion", "spec.talosVersion"}},
		"version with v":         {func(t *Tenant) { t.Spec.TalosVersion = "v1.12.6" }, []string{"spec.talosVersion"}},
		"half a version":         {func(t *Tenant) { t.Spec.KubernetesVersion = "1.35" }, []string{"spec.kubernetesVersion"}},
		"unknown Talos":          {func(t *Tenant) { t.Spec.TalosVersion = "3.0.0" }, []string{"spec.talosVersion"}},
		"incompatible versions":  {func(t *Tenant) { t.Spec.KubernetesVersion = "1.29.0" }, []string{"spec.kubernetesVersion"}},
		"http endpoint":          {func(t *Tenant) { t.Spec.ControlPlaneEndpoint = "http://prod:6443" }, []string{"spec.controlPlaneEndpoint"}},
		"endpoint with path":     {func(t *Tenant) { t.Spec.ControlPlaneEndpoint = "https://prod:6443/k" }, []string{"spec.controlPlaneEndpoint"}},
		"endpoint with slash":    {func(t *Tenant) { t.Spec.ControlPlaneEndpoint = "https://prod:6443/" }, []string{"spec.controlPlaneEndpoint"}},
		"endpoint with user":     {func(t *Tenant) { t.Spec.ControlPlaneEndpoint = "https://u:secret@prod" }, []string{"spec.controlPlaneEndpoint"}},
		"endpoint with query":    {func(t *Tenant) { t.Spec.ControlPlaneEndpoint = "https://prod?x=1" }, []string{"spec.controlPlaneEndpoint"}},
		"endpoint without host":  {func(t *Tenant) { t.Spec.ControlPlaneEndpoint = "https://:6443" }, []string{"spec.controlPlaneEndpoint"}},
		"endpoint with bad port": {func(t *Tenant) { t.Spec.ControlPlaneEndpoint = "https://prod:70000" }, []string{"spec.controlPlaneEndpoint"}},
		"endpoint in the pods":   {func(t *Tenant) { t.Spec.ControlPlaneEndpoint = "https://10.244.1.1:6443" }, []string{"spec.controlPlaneEndpoint"}},
		"unspecified endpoint":   {func(t *Tenant) { t.Spec.ControlPlaneEndpoint = "https://0.0.0.0:6443" }, []string{"spec.controlPlaneEndpoint"}},
		"no network":             {func(t *Tenant) { t.Spec.PodNetwork = []string{"pods"} }, []string{"spec.podNetwork[0]"}},
		"host bits":              {func(t *Tenant) { t.Spec.PodNetwork = []string{"10.244.0.1/16"} }, []string{"spec.podNetwork[0]"}},
		"mapped network":         {func(t *Tenant) { t.Spec.PodNetwork = []string{"::ffff:10.244.0.0/112"} }, []string{"spec.podNetwork[0]"}},
		"everything":             {func(t *Tenant) { t.Spec.PodNetwork = []string{"0.0.0.0/0"} }, []string{"spec.podNetwork[0]", "spec.serviceNetwork[0]"}},
		"tiny service network":   {func(t *Tenant) { t.Spec.ServiceNetwork = []string{"10.96.0.0/30"} }, []string{"spec.serviceNetwork[0]"}},
		"huge service network":   {func(t *Tenant) { t.Spec.ServiceNetwork = []string{"11.0.0.0/8"} }, []string{"spec.serviceNetwork[0]"}},
		"networks overlap":       {func(t *Tenant) { t.Spec.ServiceNetwork = []string{"10.244.128.0/20"} }, []string{"spec.serviceNetwork[0]"}},
		"overlap in one list":    {func(t *Tenant) { t.Spec.PodNetwork = []string{"10.244.0.0/16", "10.244.3.0/24"} }, []string{"spec.podNetwork[1]"}},
		"two of one family":      {func(t *Tenant) { t.Spec.PodNetwork = []string{"10.244.0.0/16", "10.250.0.0/16"} }, []string{"spec.podNetwork[1]"}},
		"overlap with a default": {func(t *Tenant) {
			t.Spec.PodNetwork, t.Spec.ServiceNetwork = []string{"10.100.0.0/16"}, nil
		}, []string{"spec.podNetwork[0]"}},
		"services without pods of the family": {func(t *Tenant) {
			t.Spec.PodNetwork, t.Spec.ServiceNetwork = []string{"fd00:10::/56"}, nil
		}, []string{"spec.serviceNetwork"}},
		"health checks": {func(t *Tenant) {
			t.Spec.HealthChecks = []cloudv1.HealthCheck{
				{APIVersion: "apps/v1", Kind: "Deployment", Name: "web", Condition: "Available"},
				{APIVersion: "ceph.rook.io/v1", Kind: "CephCluster", Name: "ceph", JSONPath: "{.status.ceph.health}", Equals: "HEALTH_OK"},
				{APIVersion: "v1", Kind: "Pod", Name: "a", JSONPath: "{.status[", Equals: "x"},
				{APIVersion: "v1", Kind: "Secret", Name: "..", JSONPath: "{.data}"},
			}
		}, []string{"spec.healthChecks[2].jsonPath", "spec.healthChecks[3].kind", "spec.healthChecks[3].name", "spec.healthChecks[3].equals"}},
		"drain timeout":         {func(t *Tenant) { t.Spec.Drain.TimeoutSeconds = -1 }, []string{"spec.drain.timeoutSeconds"}},
		"unknown CNI":           {func(t *Tenant) { t.Spec.Plugins.CNI.Type = "calico" }, []string{"spec.plugins.cni.type"}},
		"cilium":                {func(t *Tenant) { t.Spec.Plugins.CNI = cloudv1.CNI{Type: "cilium", Version: "1.17.0", Values: "..."} }, nil},
		"cilium values":         {func(t *Tenant) { t.Spec.Plugins.CNI = cloudv1.CNI{Type: "cilium", Values: "- a"} }, []string{"spec.plugins.cni.values"}},
		"cilium version":        {func(t *Tenant) { t.Spec.Plugins.CNI = cloudv1.CNI{Type: "cilium", Version: "new"} }, []string{"spec.plugins.cni.version"}},
		"values without cilium": {func(t *Tenant) { t.Spec.Plugins.CNI = cloudv1.CNI{Version: "1.0.0", Values: "a: b"} }, []string{"spec.plugins.cni.values", "spec.plugins.cni.version"}},
		"unknown CSI":           {func(t *Tenant) { t.Spec.Plugins.CSI.Type = "ceph" }, []string{"spec.plugins.csi.type"}},
		"patch without name":    {func(t *Tenant) { t.Spec.ConfigPatches = []cloudv1.InlinePatch{{Patch: "a: b"}} }, []string{"spec.configPatches[0].name"}},
		"patch without text":    {func(t *Tenant) { t.Spec.ConfigPatches = []cloudv1.InlinePatch{{Name: "a", Patch: " "}} }, []string{"spec.configPatches[0].patch"}},
		"patch names a file":    {func(t *Tenant) { t.Spec.ConfigPatches = []cloudv1.InlinePatch{{Name: "a", Patch: " @/etc/passwd"}} }, []string{"spec.configPatches[0].patch"}},
		"broken patch":          {func(t *Tenant) { t.Spec.ConfigPatches = []cloudv1.InlinePatch{{Name: "a", Patch: "broken: x"}} }, []string{"spec.configPatches[0].patch"}},
		"patch name twice": {func(t *Tenant) {
			t.Spec.ConfigPatches = []cloudv1.InlinePatch{{Name: "a", Patch: "a: b"}, {Name: "a", Patch: "a: b"}}
		}, []string{"spec.configPatches[1].name"}},
		"patch invalid for role": {func(t *Tenant) {
			t.Spec.ConfigPatches = []cloudv1.InlinePatch{{Name: "a", Patch: "a: b"}, {Name: "b", Patch: "invalid for worker"}}
		}, []string{"spec.configPatches[1].patch"}},
		"multiple errors": {func(t *Tenant) {
			t.Spec.TalosVersion, t.Spec.ControlPlaneEndpoint = "x", "ftp://x"
			t.Spec.Plugins.CSI.Type = "nfs"
		}, []string{"spec.controlPlaneEndpoint", "spec.plugins.csi.type", "spec.talosVersion"}},
	} {
		t.Run(name, func(t *testing.T) {
			expect(t, TenantChange{New: tenant(c.change)}.Validate(rules), c.want...)
		})
	}
}

func TestEndpointPasswordRedacted(t *testing.T) {
	errs := TenantChange{New: tenant(func(t *Tenant) { t.Spec.ControlPlaneEndpoint = "https://u:" + strings.Repeat("hunter2", 30) + "@prod" })}.Validate(rules)
	if s := fmt.Sprint(errs); strings.Contains(s, "hunter2") {
		t.Errorf("the password is in %s", s)
	}
}

func TestValidateTenantUpdate(t *testing.T) {
	next := tenant(func(t *Tenant) {
		t.Spec.TalosVersion, t.Spec.KubernetesVersion = "1.12.5", "1.34.0"
		t.Spec.PodNetwork, t.Spec.ServiceNetwork = []string{"10.50.0.0/16"}, []string{"10.60.0.0/16"}
		t.Spec.ControlPlaneEndpoint = "https://elsewhere:6443"
	})
	without := TenantChange{New: next, Old: tenant()}
	expect(t, without.Validate(rules))
	without.Machines = []*Machine{machine(nil)}
	expect(t, without.Validate(rules), "spec.kubernetesVersion", "spec.podNetwork", "spec.serviceNetwork", "spec.talosVersion")
	expect(t, TenantChange{Old: tenant(), Machines: without.Machines, New: tenant(func(t *Tenant) {
		t.Spec.TalosVersion, t.Spec.KubernetesVersion = "1.12.7", "1.35.1"
	})}.Validate(rules))
	// The running version counts, and so does the target of an update in progress.
	back := TenantChange{New: tenant(), Old: tenant(func(t *Tenant) { t.Spec.KubernetesVersion = "1.35.1" }), Machines: []*Machine{machine(nil)}}
	back.Machines[0].Status.KubernetesVersion = "1.35.0"
	expect(t, back.Validate(rules))
	back.Machines[0].Status.Stage = cloudv1.StageUpdating
	expect(t, back.Validate(rules), "spec.kubernetesVersion")
	// Spelling out the default is not a change.
	old := tenant(func(t *Tenant) { t.Spec.PodNetwork = nil })
	expect(t, TenantChange{New: tenant(), Old: old, Machines: without.Machines}.Validate(rules))
}

func TestValidateTenantAgainstNodeGroups(t *testing.T) {
	g := group(func(g *NodeGroup) { g.Spec.TalosVersion = "1.11.0" })
	old := tenant(func(t *Tenant) { t.Spec.KubernetesVersion = "1.34.0" })
	expect(t, TenantChange{New: tenant(), Old: old, Groups: []*NodeGroup{g}}.Validate(rules), "spec.kubernetesVersion")
}

func TestValidateNodeGroup(t *testing.T) {
	config := func(s string) func(*NodeGroup) {
		return func(g *NodeGroup) { g.Spec.ProviderConfig = json.RawMessage(s) }
	}
	for name, c := range map[string]struct {
		change func(*NodeGroup)
		want   []string
	}{
		"valid":                   {func(*NodeGroup) {}, nil},
		"no role":                 {func(g *NodeGroup) { g.Labels = nil }, []string{"metadata.labels[rezuscloud.io/role]"}},
		"unknown role":            {func(g *NodeGroup) { g.Labels[cloudv1.LabelRole] = "etcd" }, []string{"metadata.labels[rezuscloud.io/role]"}},
		"negative count":          {func(g *NodeGroup) { g.Spec.Count = -1 }, []string{"spec.count"}},
		"huge count":              {func(g *NodeGroup) { g.Spec.Count = 1 << 40 }, []string{"spec.count"}},
		"no control plane at all": {func(g *NodeGroup) { g.Spec.Count = 0 }, []string{"spec.count"}},
		"no workers for now":      {func(g *NodeGroup) { g.Spec.Count, g.Labels[cloudv1.LabelRole] = 0, "worker" }, nil},
		"no class":                {func(g *NodeGroup) { g.Spec.ProviderClass = "" }, []string{"spec.providerClass"}},
		"unknown class":           {func(g *NodeGroup) { g.Spec.ProviderClass = "cloud9" }, []string{"spec.providerClass"}},
		"config is a list":        {config(`[1]`), []string{"spec.providerConfig"}},
		"config is a string":      {config(`"x"`), []string{"spec.providerConfig"}},
		"config is null":          {config(`null`), nil},
		"config has a bad key":    {config(`{"color":1}`), []string{"spec.providerConfig.color"}},
		"address twice":           {config(`{"addresses":["10.0.0.5","10.0.0.5:50000"]}`), []string{"spec.providerConfig.addresses[1]"}},
		"address taken":           {config(`{"address":"10.0.0.7"}`), []string{"spec.providerConfig.address"}},
		"address among the pods":  {config(`{"address":"10.244.0.7"}`), []string{"spec.providerConfig.address"}},
		"parallel control plane":  {func(g *NodeGroup) { g.Spec.MaxUnavailable = 2 }, []string{"spec.maxUnavailable"}},
		"bad version":             {func(g *NodeGroup) { g.Spec.TalosVersion = "latest" }, []string{"spec.talosVersion"}},
		"incompatible version":    {func(g *NodeGroup) { g.Spec.TalosVersion = "1.11.0" }, []string{"spec.talosVersion"}},
		"patch invalid for role": {func(g *NodeGroup) {
			g.Spec.ConfigPatches = []cloudv1.InlinePatch{{Name: "a", Patch: "invalid for controlplane"}}
		}, []string{"spec.configPatches[0].patch"}},
		"patch invalid for another role": {func(g *NodeGroup) {
			g.Spec.ConfigPatches = []cloudv1.InlinePatch{{Name: "a", Patch: "invalid for worker"}}
		}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			change := NodeGroupChange{New: group(c.change), Tenant: tenant(), Taken: map[string]string{"10.0.0.7:50000": "dev/cp"}}
			expect(t, change.Validate(rules), c.want...)
		})
	}
}

func TestNodeGroupImmutableFields(t *testing.T) {
	next := group(func(g *NodeGroup) {
		g.Labels[cloudv1.LabelRole] = "worker"
		g.Spec.ProviderClass, g.Spec.TalosVersion = "other", "1.12.1"
	})
	change := NodeGroupChange{New: next, Old: group(), Tenant: tenant(), Machines: []*Machine{machine(nil)}}
	expect(t, change.Validate(rules), "metadata.labels[rezuscloud.io/role]", "spec.providerClass", "spec.talosVersion")
}

func TestNodeGroupWarnings(t *testing.T) {
	count := func(n int) *NodeGroup { return group(func(g *NodeGroup) { g.Spec.Count = n }) }
	worker := group(func(g *NodeGroup) { g.Labels[cloudv1.LabelRole] = "worker" })
	for _, c := range []struct {
		new    *NodeGroup
		others []*NodeGroup
		want   int
	}{
		{count(1), nil, 0}, {count(3), []*NodeGroup{worker}, 0}, {count(2), nil, 1},
		{count(1), []*NodeGroup{count(2)}, 0}, {count(1), []*NodeGroup{count(1)}, 1}, {count(8), nil, 2}, {worker, nil, 0},
	} {
		balanced := tenant()
		balanced.Spec.ControlPlaneEndpoint = "https://prod.example.com:6443"
		if got := (NodeGroupChange{New: c.new, Others: c.others, Tenant: balanced}).Warnings(rules); len(got) != c.want {
			t.Errorf("warnings %q, want %d", got, c.want)
		}
	}
	for n, want := range map[int]int{1: 0, 3: 1} {
		if got := (NodeGroupChange{New: count(n), Tenant: &Tenant{}}).Warnings(rules); len(got) != want {
			t.Errorf("%d machines without an endpoint: warnings %q, want %d", n, got, want)
		}
	}
}

func TestDefaultNodeGroupNames(t *testing.T) {
	names := map[string]bool{}
	taken := func(n string) bool { return names[n] }
	for _, want := range []string{"prod-control-plane", "prod-control-plane-2", "prod-control-plane-3"} {
		got := DefaultGroupName("prod", cloudv1.RoleControlPlane, taken)
		if got != want {
			t.Errorf("got %q, want %q", got, want)
		}
		names[got] = true
	}
	if got := DefaultGroupName("prod", cloudv1.RoleWorker, taken); got != "prod-worker" {
		t.Errorf("got %q", got)
	}
	property.Check(t, func(t *rapid.T) {
		tenant := rapid.StringMatching(`[a-z]([a-z0-9-]{0,61}[a-z0-9])?`).Draw(t, "tenant")
		n := rapid.IntRange(0, 12).Draw(t, "taken")
		name := DefaultGroupName(tenant, cloudv1.RoleWorker, func(string) bool { n--; return n >= 0 })
		if errs := validation.IsDNS1123Label(name); len(errs) > 0 {
			t.Fatalf("%q: %v", name, errs)
		}
	})
}

func TestValidateMachine(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*Machine)
		want   []string
	}{
		"valid":             {func(*Machine) {}, nil},
		"no UUID":           {func(m *Machine) { m.Name = "rack-1" }, []string{"metadata.name"}},
		"UUID in uppercase": {func(m *Machine) { m.Name = strings.ToUpper(m.Name) }, []string{"metadata.name"}},
		"no address":        {func(m *Machine) { m.Spec.ManagementAddress = "" }, []string{"spec.managementAddress"}},
		"URL":               {func(m *Machine) { m.Spec.ManagementAddress = "https://10.0.0.9" }, []string{"spec.managementAddress"}},
	} {
		t.Run(name, func(t *testing.T) {
			m := machine(nil)
			c.change(m)
			expect(t, append(ValidateMachineName(m.Name, field.NewPath("metadata", "name")), MachineChange{New: m}.Validate()...), c.want...)
		})
	}
}

func TestAssignedMachineAddressNeedsIdentity(t *testing.T) {
	old, next := machine(map[string]string{cloudv1.LabelTenant: "prod"}), machine(nil)
	expect(t, MachineChange{New: next, Old: old}.Validate())
	next.Spec.ManagementAddress = "10.0.0.10"
	old.Status.Role = cloudv1.RoleWorker
	expect(t, MachineChange{New: next, Old: old}.Validate(), "spec.managementAddress")
	old.Status.Hardware.MACAddresses = []string{"52:54:00:00:00:01"}
	expect(t, MachineChange{New: next, Old: old}.Validate())
}

func TestMachineAddresses(t *testing.T) {
	for in, want := range map[string]string{
		"10.0.0.9": "10.0.0.9:50000", "10.0.0.9:50000": "10.0.0.9:50000", "10.0.0.9:6": "10.0.0.9:6",
		"fd00::5": "[fd00::5]:50000", "[fd00::5]:50001": "[fd00::5]:50001", "FD00:0::5": "[fd00::5]:50000",
		"Node-1.Lab": "node-1.lab:50000", "127.1.2.3": "127.1.2.3:50000",
	} {
		a, err := cloudv1.ParseMachineAddress(in)
		if err != nil || a.String() != want {
			t.Errorf("%q: %q, %v; want %q", in, a, err, want)
		}
	}
	for _, in := range []string{
		"", " ", "a b", "10.0.0.300", "10.0.0.9:", "10.0.0.9:0", "10.0.0.9:65536", "10.0.0.9:+5", ":50000", "[fd00::5]", "fe80::1%eth0",
		"::ffff:10.0.0.9", "0.0.0.0", "::", "224.0.0.1", "255.255.255.255", "http://x", "x/y", "user@host", "-a", "1.2.3",
	} {
		if a, err := cloudv1.ParseMachineAddress(in); err == nil {
			t.Errorf("ParseMachineAddress(%q) = %q, want an error", in, a)
		}
	}
	property.Check(t, func(t *rapid.T) {
		a, err := cloudv1.ParseMachineAddress(rapid.String().Draw(t, "text"))
		if err != nil {
			return
		}
		if again, err := cloudv1.ParseMachineAddress(a.String()); err != nil || again != a {
			t.Fatalf("%q is not canonical: %v, %v", a, again, err)
		}
	})
}

func TestCanonicalConfig(t *testing.T) {
	a, err := CanonicalConfig(json.RawMessage(` {"b": 1.50, "a": {"y":[1, 2],"x":9007199254740993}}`))
	if err != nil || string(a) != `{"a":{"x":9007199254740993,"y":[1,2]},"b":1.50}` {
		t.Errorf("%s, %v", a, err)
	}
	if c, err := CanonicalConfig(json.RawMessage(" null")); c != nil || err != nil {
		t.Errorf("%s, %v", c, err)
	}
}

func TestCheckNodeGroupDeletion(t *testing.T) {
	cp, second := group(), group(func(g *NodeGroup) { g.Name = "prod/cp-2" })
	worker := group(func(g *NodeGroup) { g.Name, g.Labels = "prod/w", map[string]string{cloudv1.LabelRole: "worker"} })
	gone := tenant()
	at := gone.CreatedAt
	gone.DeletionTimestamp = &at
	going := *second
	going.DeletionTimestamp = &at
	for name, c := range map[string]struct {
		g       *NodeGroup
		tenant  *Tenant
		others  []*NodeGroup
		workers int
		refused bool
	}{
		"last, with workers":          {cp, tenant(), []*NodeGroup{worker}, 0, true},
		"last, workers still leaving": {cp, tenant(), nil, 2, true},
		"last, alone":                 {cp, tenant(), nil, 0, false},
		"another stays":               {cp, tenant(), []*NodeGroup{worker, second}, 1, false},
		"another is leaving":          {cp, tenant(), []*NodeGroup{worker, &going}, 1, true},
		"tenant is leaving":           {cp, gone, []*NodeGroup{worker}, 1, false},
		"workers":                     {worker, tenant(), []*NodeGroup{cp}, 1, false},
	} {
		if err := CheckNodeGroupDeletion(c.g, c.tenant, c.others, c.workers); errors.Is(err, ErrRefused) != c.refused {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestCheckMachineDeletion(t *testing.T) {
	cp := machine(map[string]string{cloudv1.LabelTenant: "prod", cloudv1.LabelRole: "controlplane"})
	other := machine(map[string]string{cloudv1.LabelTenant: "prod", cloudv1.LabelRole: "controlplane"})
	other.Name = "b"
	worker := machine(map[string]string{cloudv1.LabelTenant: "prod", cloudv1.LabelRole: "worker"})
	if err := CheckMachineDeletion(cp, tenant(), []*Machine{cp, worker}); !errors.Is(err, ErrRefused) {
		t.Errorf("the only one: %v", err)
	}
	if err := CheckMachineDeletion(cp, tenant(), []*Machine{cp, other}); err != nil {
		t.Errorf("one of two: %v", err)
	}
	if err := CheckMachineDeletion(worker, tenant(), []*Machine{cp, worker}); err != nil {
		t.Errorf("a worker: %v", err)
	}
}

func (fakeProviders) VMDiskMiB(json.RawMessage) int64 { return 0 }
