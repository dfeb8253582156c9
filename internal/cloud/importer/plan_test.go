package importer

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/config/configloader"
	"github.com/siderolabs/talos/pkg/machinery/config/generate"
	"github.com/siderolabs/talos/pkg/machinery/config/generate/secrets"
	"github.com/siderolabs/talos/pkg/machinery/config/machine"
	"github.com/siderolabs/talos/pkg/machinery/role"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// newInput returns what "talosctl gen config" starts from. Early contracts have no slow RSA key.
func newInput(contract string) *generate.Input {
	c, keys := must(config.ParseContractFromVersion(contract)), config.TalosVersion1_6
	if keys.Greater(c) {
		keys = c
	}
	return must(generate.NewInput("home", "https://k8s.example.com:6443", "1.34.1", generate.WithVersionContract(c),
		generate.WithSecretsBundle(must(secrets.NewBundle(secrets.NewClock(), keys))), generate.WithEndpointList([]string{"10.0.0.1"}),
		generate.WithInstallDisk("/dev/sda"), generate.WithInstallImage("ghcr.io/siderolabs/installer:v1.12.6")))
}

// running returns a control plane and two workers. In the patches, NN is the machine's number.
func running(t *testing.T, contract string, all, controlPlane []string) (nodes []*node) {
	t.Helper()
	in := newInput(contract)
	for i, kind := range []machine.Type{machine.TypeControlPlane, machine.TypeWorker, machine.TypeWorker} {
		patches := slices.Clone(all)
		if i == 0 {
			patches = append(patches, controlPlane...)
		}
		for j := range patches {
			patches[j] = strings.ReplaceAll(patches[j], "NN", fmt.Sprint(i+1))
		}
		n := &node{address: cloudv1.MachineAddress{Host: fmt.Sprint("10.0.0.", i+1), Port: 50000}}
		if err := n.setConfig(must(configloader.NewFromBytes(must(talos.Patch(must(must(in.Config(kind)).Bytes()), patches))))); err != nil {
			t.Fatal(err)
		}
		n.Role, n.TalosVersion, n.KubernetesVersion = cloudv1.Role(kind.String()), "1.12.6", talos.VersionOf(n.tree.text("machine.kubelet.image"))
		nodes = append(nodes, n)
	}
	return nodes
}

func TestPlanReproducesConfigurations(t *testing.T) {
	const doc = "apiVersion: v1alpha1\nkind: "
	schematic := strings.Repeat("ab", 32)
	for name, c := range map[string]struct {
		contract          string
		all, controlPlane []string
		change            func([]*node)
		shared, private   []string // text in the patches of roles, and only in those of machines
		diff, paused      string
		warning           string
	}{
		"defaults":           {contract: "1.12", shared: []string{"clusterName: home"}},
		"aescbc":             {contract: "1.2"},
		"old contract":       {contract: "1.5"},
		"newer than it runs": {contract: "1.13"},
		"legacy network": {
			contract:     "1.9",
			all:          []string{`machine: {network: {hostname: nodeNN, nameservers: [10.0.0.53], interfaces: [{interface: eth0, addresses: [10.0.0.NN/24], vip: {ip: 10.0.0.99}}]}}`},
			controlPlane: []string{`cluster: {apiServer: {certSANs: [k8s.lan]}}`},
			shared:       []string{"10.0.0.53", "k8s.lan"}, private: []string{"node1", "node2", "10.0.0.1/24"},
			warning: "do not get the virtual IP 10.0.0.99",
		},
		"encrypted volumes and VIP document": {
			contract:     "1.12",
			all:          []string{doc + "VolumeConfig\nname: STATE\nencryption: {provider: luks2, keys: [{slot: 0, nodeID: {}}]}"},
			controlPlane: []string{doc + "Layer2VIPConfig\nname: 10.0.0.99\nlink: eth0"},
			shared:       []string{"luks2", "10.0.0.99"},
		},
		"documents": {
			contract: "1.12",
			all: []string{
				doc + "HostnameConfig\nauto: {$patch: delete}", doc + "HostnameConfig\nhostname: nodeNN",
				doc + "ExtensionServiceConfig\nname: vpn\nenvironment: [KEY=on]",
				doc + "LinkConfig\nname: eth0\naddresses: [{address: 10.0.0.NN/24}]",
			},
			shared: []string{"KEY=on"}, private: []string{"node1", "10.0.0.1/24"},
		},
		"document order": {
			contract: "1.12", all: []string{doc + "LinkConfig\nname: eth0\naddresses: [{address: 10.0.0.NN/24}]", doc + "TimeSyncConfig\nntp: {servers: [ntp.lan]}"},
			shared: []string{"ntp.lan"}, diff: "TimeSyncConfig",
		},
		"removed defaults": {
			contract: "1.12",
			all:      []string{doc + "HostnameConfig\n$patch: delete", `machine: {features: {kubePrism: {enabled: false}, hostDNS: {$patch: delete}}, kubelet: {extraArgs: {a: "on", b: "1"}}}`},
			controlPlane: []string{
				`[{op: remove, path: /machine/nodeLabels}, {op: remove, path: /cluster/apiServer/admissionControl}, {op: add, path: /cluster/apiServer/certSANs, value: [other.lan]}]`,
				`cluster: {allowSchedulingOnControlPlanes: true, proxy: {disabled: true}, apiServer: {auditPolicy: {apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: None}]}}}`,
			},
		},
		"merged lists": {
			contract: "1.11",
			all:      []string{`machine: {certSANs: [a.lan], files: [{path: /var/f, op: create, permissions: 0o644, content: "a\n  b\n"}], install: {extraKernelArgs: [x=NN]}}`},
			controlPlane: []string{
				`cluster: {apiServer: {admissionControl: [{name: PodSecurity, configuration: {exemptions: {namespaces: [storage]}}}]}, inlineManifests: [{name: m, contents: "kind: Namespace"}]}`,
				`[{op: replace, path: /machine/nodeLabels, value: {a.b/c: d}}]`,
			},
		},
		"cluster network": {
			contract: "1.10",
			all:      []string{`cluster: {discovery: {enabled: false}, network: {dnsDomain: lan, podSubnets: [10.40.0.0/16], serviceSubnets: [10.50.0.0/16], cni: {name: custom, urls: ["https://example.com/cni.yaml"]}}}`},
		},
		"disks":    {contract: "1.12", all: []string{`machine: {install: {disk: /dev/nvmeNNn1}}`}},
		"selector": {contract: "1.12", all: []string{`machine: {install: {disk: {$patch: delete}, diskSelector: {serial: sNN}}}`}, private: []string{"s1"}},
		"mirror":   {contract: "1.12", all: []string{`machine: {install: {image: "mirrorNN.lan/installer:v1.12.6"}, kubelet: {image: "mirror.lan/kubelet:v1.34.1"}}`}},
		"upgraded by hand to a schematic": {
			contract: "1.11", all: []string{`machine: {install: {image: "ghcr.io/siderolabs/installer:v1.11.0"}}`},
			change: func(nodes []*node) { nodes[0].Schematic.ID = schematic },
			diff:   "factory.talos.dev/metal-installer/" + schematic + ":v1.12.6",
		},
		"mixed Talos":      {contract: "1.11", change: func(nodes []*node) { nodes[2].TalosVersion = "1.11.5" }, paused: "runs Talos 1.11.5"},
		"mixed Kubernetes": {contract: "1.12", all: []string{`machine: {kubelet: {image: "ghcr.io/siderolabs/kubelet:v1.33.NN"}}`}, diff: "kubelet:v1.34.1", paused: "runs Kubernetes 1.33.1"},
		"init":             {contract: "1.12", controlPlane: []string{`machine: {type: init}`}, diff: "type: controlplane", paused: "different configuration"},
	} {
		t.Run(name, func(t *testing.T) {
			nodes := running(t, c.contract, c.all, c.controlPlane)
			if c.change != nil {
				c.change(nodes)
			}
			p, err := newPlan("prod", nodes)
			if err != nil {
				t.Fatal(err)
			}
			var diff, shared, private string
			for _, m := range p.Machines {
				diff += m.Diff
			}
			for _, patch := range p.Patches {
				if patch.Spec.TargetMachine == "" {
					shared += patch.Spec.Patch
				} else {
					private += patch.Spec.Patch
				}
			}
			reasons := strings.Join(p.PauseReasons, "; ")
			if (diff == "") != (c.diff == "") || !strings.Contains(diff, c.diff) {
				t.Errorf("diff, want %q:\n%s", c.diff, diff)
			}
			if p.Tenant.Spec.Paused != (c.paused != "") || !strings.Contains(reasons, c.paused) {
				t.Errorf("pause reasons = %q, want %q", reasons, c.paused)
			}
			if warnings := strings.Join(p.Warnings, "; "); !strings.Contains(warnings, c.warning) || c.warning == "" && strings.Contains(warnings, "virtual IP") {
				t.Errorf("warnings = %q, want %q", warnings, c.warning)
			}
			for _, text := range c.shared {
				if !strings.Contains(shared, text) {
					t.Errorf("the shared patches lack %q:\n%s", text, shared)
				}
			}
			for _, text := range c.private {
				if strings.Contains(shared, text) || !strings.Contains(private, text) {
					t.Errorf("%q must be only in the patches of a machine:\n%s", text, shared)
				}
			}
			if len(c.all)+len(c.controlPlane) == 0 && c.contract != "1.13" && strings.Count(shared+private, "\n") > 4 {
				t.Errorf("contract %q needs patches for a default configuration:\n%s%s", p.Tenant.Status.ConfigContract, shared, private)
			}
			for _, path := range []string{"machine.token", "machine.ca.key", "cluster.secret", "cluster.secretboxEncryptionSecret", "cluster.aescbcEncryptionSecret"} {
				if secret := nodes[0].tree.text(path); secret != "" && strings.Contains(shared+private+diff, secret) {
					t.Errorf("%s is in a patch or diff", path)
				}
			}
		})
	}
}

func TestPlanRejectsUnsupportedVersions(t *testing.T) {
	for _, version := range []string{"1.14.0", "1.1.0", "1.7.0"} { // The last does not run this Kubernetes.
		nodes := running(t, "1.12", nil, nil)
		for _, n := range nodes {
			n.TalosVersion = version
		}
		if _, err := newPlan("prod", nodes); err == nil || !strings.Contains(err.Error(), version) {
			t.Errorf("Talos %s: %v", version, err)
		}
	}
}

func TestReadTalosconfig(t *testing.T) {
	admin, reader := newInput("1.12"), newInput("1.12")
	reader.Options.Roles = role.MakeSet(role.Reader)
	text := func(in *generate.Input) string { return string(must(must(in.Talosconfig()).Bytes())) }
	for _, c := range []struct {
		text, context string
		after         time.Duration
		want          string
	}{
		{text: text(admin)},
		{text: text(admin), context: "other", want: `has no context "other", only home`},
		{text: text(admin), after: 20 * 365 * 24 * time.Hour, want: "expired at"},
		{text: text(reader), want: "requires os:admin"},
		{text: "context: a\ncontexts: {a: {endpoints: [b]}}", want: "must have a ca"},
		{text: "[", want: "must be the contents"},
	} {
		_, addresses, err := ReadTalosconfig(c.text, c.context, time.Now().Add(c.after))
		if c.want == "" && (err != nil || !slices.Equal(addresses, []string{"10.0.0.1"})) || !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("got %v, %v; want %q", addresses, err, c.want)
		}
	}
}

func TestPlanImportsLocalPath(t *testing.T) {
	for _, selector := range []string{"", "!system_disk"} {
		csi := cloudv1.CSI{Type: "local-path", DiskSelector: selector}
		patches := talos.BasePatches(cloudv1.TenantSpec{Plugins: cloudv1.Plugins{CSI: csi}}, cloudv1.RoleWorker)
		for i, patch := range patches {
			patches[i] = `{"encryption": {"provider": "luks2", "keys": [{"slot": 0, "nodeID": {}}]}, ` + patch[1:]
		}
		p := must(newPlan("prod", running(t, "1.12", patches, nil)))
		if p.Tenant.Spec.Plugins.CSI != csi || p.Tenant.Spec.Paused {
			t.Errorf("got %+v and the pause reasons %q, want %+v\n%s", p.Tenant.Spec.Plugins.CSI, p.PauseReasons, csi, p.Machines[0].Diff)
		}
	}
}
