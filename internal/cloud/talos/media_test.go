package talos_test

import (
	"bytes"
	"strings"
	"testing"

	"go.yaml.in/yaml/v4"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
)

func workerPolicy(t *testing.T, tenant *cloud.Tenant) talos.InstallPolicy {
	t.Helper()
	tenant.Name = "prod"
	g := &cloud.NodeGroup{}
	g.Name = "prod/workers"
	g.Labels = map[string]string{cloudv1.LabelRole: string(cloudv1.RoleWorker)}
	policy, err := talos.InstallPolicyOf(tenant, nil, g)
	if err != nil {
		t.Fatal(err)
	}
	return policy
}

func TestBootMediaOfOtherVersions(t *testing.T) {
	const environment = "apiVersion: v1alpha1\nkind: EnvironmentConfig\nvariables: {A: b}"
	for _, test := range []struct {
		booted, talos, kubernetes, contract, patch string
		installed                                  bool
		want                                       string
	}{
		{booted: "1.12.0", talos: "1.12.6", kubernetes: "1.35.0"},
		{booted: "1.11.5", talos: "1.12.6", kubernetes: "1.34.0", want: "freehold boot-media prod --node-group workers"},
		{booted: "1.11.0-beta.1", talos: "1.12.6", kubernetes: "1.34.0", want: "cannot read"},
		{booted: "1.11.5", talos: "1.12.6", kubernetes: "1.34.0", contract: "1.11"},
		{booted: "1.12.6", talos: "1.13.7", kubernetes: "1.35.0", installed: true},
		{booted: "1.12.6", talos: "1.13.7", kubernetes: "1.36.0", want: "Kubernetes 1.36.0"},
		{booted: "1.12.6", talos: "1.13.7", kubernetes: "1.35.0", patch: environment, want: "EnvironmentConfig"},
		{booted: "1.13.7", talos: "1.11.5", kubernetes: "1.34.0"},
		{booted: "1.13.7", talos: "1.11.5", kubernetes: "1.34.0", installed: true, want: "wipe its system disk"},
		{booted: "1.13.7", talos: "1.12.6", kubernetes: "1.30.0", want: "Kubernetes 1.30.0"},
		{booted: "1.20.0", talos: "1.12.6", kubernetes: "1.35.0"},
	} {
		tenant := &cloud.Tenant{Spec: cloudv1.TenantSpec{TalosVersion: test.talos, KubernetesVersion: test.kubernetes}}
		tenant.Status.ConfigContract = test.contract
		if test.patch != "" {
			tenant.Spec.ConfigPatches = []cloudv1.InlinePatch{{Patch: test.patch}}
		}
		m := &cloud.Machine{Status: cloudv1.MachineStatus{Maintenance: true, TalosVersion: test.booted}}
		m.Status.Hardware.BlockDevices = []cloudv1.BlockDevice{{Name: "/dev/sda", Size: 100 << 30, SystemDisk: test.installed}}
		got := workerPolicy(t, tenant).Choose(m)
		if got.WrongMedia != (test.want != "") || !strings.Contains(got.Error, test.want) {
			t.Errorf("%+v: Choose = %+v", test, got)
		}
	}
}

func TestExtensionsSelectInstallerButKeepOverlay(t *testing.T) {
	const id = "ce4c980550dd2ab1b17bbf2b08801c7eb59418eafe8f279833297925d67c7515"
	policy := workerPolicy(t, &cloud.Tenant{Spec: cloudv1.TenantSpec{TalosVersion: "1.12.6", Extensions: []string{"qemu-guest-agent"}}})
	if got := policy.Installer(cloudv1.MachineStatus{}, "1.12.7"); !strings.HasSuffix(got, id+":v1.12.7") || policy.NextSchematic(cloudv1.Schematic{}, false) != id {
		t.Errorf("the installer is %s", got)
	}
	board := &cloud.Machine{Status: cloudv1.MachineStatus{Schematic: cloudv1.Schematic{ID: "board", Overlay: "rpi_generic"}}}
	if !policy.Choose(board).WrongMedia || policy.NextSchematic(board.Status.Schematic, false) != "" {
		t.Error("a machine would lose its overlay")
	}
}

func TestKernelArgumentsReachGRUB(t *testing.T) {
	for _, test := range []struct{ contract, install, own, want string }{
		{"", "", "", ""},
		{"", "grubUseUKICmdline: false", "", "a b"},
		{"", "", "grubUseUKICmdline: false, extraKernelArgs: [c]", "c a b"},
		{"1.11", "", "", "a b"},
		{"1.11", "", "extraKernelArgs: [c]", "a b c"},
		{"1.11", "", "grubUseUKICmdline: true", ""},
		{"1.11", "extraKernelArgs: [c, a]", "", "c a b"},
		{"1.11", "grubUseUKICmdline: true", "", ""},
		{"1.11", "image: example.com/installer:v1.12.6", "wipe: true", ""},
	} {
		tenant := &cloud.Tenant{Spec: cloudv1.TenantSpec{TalosVersion: "1.12.6", KubernetesVersion: "1.34.0", KernelArgs: []string{"a", "b"}}}
		tenant.Name = "prod"
		tenant.Status.ConfigContract = test.contract
		g := &cloud.NodeGroup{}
		g.Labels = map[string]string{cloudv1.LabelRole: string(cloudv1.RoleWorker)}
		if test.install != "" {
			g.Spec.ConfigPatches = []cloudv1.InlinePatch{{Patch: "machine: {install: {" + test.install + "}}"}}
		}
		in := talos.InputOf(tenant, nil, g)
		if test.own != "" {
			m := &cloud.Machine{Status: cloudv1.MachineStatus{Settings: &cloudv1.ResolvedSettings{}}}
			m.Status.Settings.Entry.ConfigPatches = []cloudv1.InlinePatch{{Patch: "machine: {install: {" + test.own + "}}"}}
			in.Patches = append(in.Patches, in.MachinePatches(nil, m)...)
		}
		text, err := talos.Redacted(in, nil)
		if err != nil {
			t.Fatal(err)
		}
		var config struct {
			Machine struct {
				Install struct {
					Args []string `yaml:"extraKernelArgs"`
				}
			}
		}
		err = yaml.NewDecoder(bytes.NewReader(text)).Decode(&config)
		if got := strings.Join(config.Machine.Install.Args, " "); err != nil || got != test.want {
			t.Errorf("%+v: extraKernelArgs = %q, %v", test, got, err)
		}
	}
}
