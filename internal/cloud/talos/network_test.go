package talos_test

import (
	"cmp"
	"fmt"
	"strings"
	"testing"

	"github.com/siderolabs/talos/pkg/machinery/config/configloader"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
)

func TestMachineSettingsAreValidInEveryVersion(t *testing.T) {
	const resolver = "{apiVersion: v1alpha1, kind: ResolverConfig, searchDomains: {domains: [lab]}}"
	const patchedAddress = "machine: {network: {interfaces: [{interface: eth0, addresses: [10.0.0.11/24]}]}}"
	static := cloudv1.MachineSettings{Hostname: "a", Address: "10.0.0.11/24", Gateway: "10.0.0.1", Nameservers: []string{"10.0.0.2"}}
	dynamic := cloudv1.MachineSettings{Hostname: "a", Nameservers: []string{"10.0.0.2"}}
	secrets := newSecrets(t)
	for _, test := range []struct {
		version, contract, patch string
		entry                    cloudv1.MachineSettings
		want, not                string
	}{
		{"1.2.9", "", "", static, "hardwareAddr", "physical"},
		{"1.7.0", "", "", static, "physical: true", "dhcp"},
		{"1.11.5", "", "", dynamic, "dhcp: true", "Layer2VIPConfig"},
		{"1.11.5", "", patchedAddress, dynamic, "vip:", "dhcp"},
		{"1.12.6", "1.11", "", static, "gateway: 10.0.0.1", "HostnameConfig"},
		{"1.12.6", "1.11", resolver, static, "ResolverConfig", "HostnameConfig"},
		{"1.12.6", "", "", static, "HostnameConfig", "dhcp"},
		{"1.12.6", "", "", dynamic, "Layer2VIPConfig", "interfaces"},
		{"1.13.7", "", resolver, static, "HostnameConfig", "dhcp"},
	} {
		t.Run(test.version+" "+cmp.Or(test.contract, "own contract"), func(t *testing.T) {
			in := input(cloudv1.RoleControlPlane)
			if in.TalosVersion, in.Contract = test.version, test.contract; test.patch != "" {
				in.Patches = []string{test.patch}
			}
			m := &cloud.Machine{}
			m.Status.Settings = &cloudv1.ResolvedSettings{Entry: test.entry, VIP: "10.0.0.10", Link: "eth0", MAC: "52:54:00:00:00:01"}
			text, err := talos.Generate(in.For(m), secrets)
			if err != nil {
				t.Fatal(err)
			}
			cfg, err := configloader.NewFromBytes(text)
			if err != nil {
				t.Fatal(err)
			}
			got := fmt.Sprintln(cfg.NetworkHostnameConfig().Hostname(), cfg.NetworkResolverConfig().Resolvers(), talos.VirtualIPs(cfg))
			if want := "a [10.0.0.2] [10.0.0.10]\n"; got != want {
				t.Errorf("settings = %q, want %q", got, want)
			}
			if got := talos.StaticAddresses(cfg); test.entry.Address != "" && fmt.Sprint(got) != "[10.0.0.11]" {
				t.Errorf("static addresses = %v", got)
			}
			if !strings.Contains(string(text), test.want) || strings.Contains(string(text), test.not) {
				t.Errorf("the configuration must contain %q but not %q", test.want, test.not)
			}
		})
	}
}

func TestBondRequiresNamedLink(t *testing.T) {
	in := input(cloudv1.RoleWorker)
	in.Patches = []string{"machine: {network: {interfaces: [{interface: bond0, bond: {mode: active-backup, interfaces: [eth0, eth1]}}]}}"}
	policy, err := talos.PatchedInstall(in)
	if err != nil {
		t.Fatal(err)
	}
	if policy.SettingsProblem(&cloudv1.ResolvedSettings{Link: "eth0"}) == "" {
		t.Error("a member of the bond was accepted")
	}
	if problem := policy.SettingsProblem(&cloudv1.ResolvedSettings{Link: "bond0", Entry: cloudv1.MachineSettings{Link: "bond0"}}); problem != "" {
		t.Error(problem)
	}
}

func TestMovesMachine(t *testing.T) {
	for _, tt := range []struct {
		name, from, to string
		want           bool
	}{
		{"DHCP", "", "", false},
		{"unchanged", "10.0.0.2/24", "10.0.0.2/24", false},
		{"lease made static", "", "10.0.0.1/24", false},
		{"second address", "10.0.0.1/24", "10.0.0.1/24, 10.1.0.1/24", false},
		{"lease replaced", "", "10.0.0.2/24", true},
		{"other address", "10.0.0.1/24", "10.0.0.2/24", true},
		{"back to DHCP", "10.0.0.1/24", "", true},
	} {
		const format = "version: v1alpha1\nmachine: {network: {interfaces: [{interface: eth0, addresses: [%s]}]}}"
		from, errFrom := configloader.NewFromBytes(fmt.Appendf(nil, format, tt.from))
		to, errTo := configloader.NewFromBytes(fmt.Appendf(nil, format, tt.to))
		if errFrom != nil || errTo != nil {
			t.Fatal(errFrom, errTo)
		}
		if got := talos.MovesMachine(from, to, "10.0.0.1"); got != tt.want {
			t.Errorf("%s: got %t, want %t", tt.name, got, tt.want)
		}
	}
}
