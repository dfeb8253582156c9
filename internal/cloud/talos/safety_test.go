package talos

import (
	"errors"
	"net/netip"
	"slices"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

func patchedConfig(t *testing.T, role cloudv1.Role, patch string) []byte {
	t.Helper()
	in := ConfigInput{Cluster: "prod", Endpoint: "https://10.0.0.1:6443", Role: role, TalosVersion: "1.12.6", KubernetesVersion: "1.35.1"}
	if patch != "" {
		in.Patches = []string{patch}
	}
	cfg, err := preview(in, nil)
	if err != nil {
		t.Fatal(err)
	}
	text, err := cfg.Bytes()
	if err != nil {
		t.Fatal(err)
	}
	return text
}

func TestCheckChange(t *testing.T) {
	const (
		named     = `{apiVersion: v1alpha1, kind: HostnameConfig, auto: "off", hostname: one}`
		renamed   = `{apiVersion: v1alpha1, kind: HostnameConfig, auto: "off", hostname: two}`
		byAddress = `{apiVersion: v1alpha1, kind: HostnameConfig, auto: "off"}`
		qualified = `{machine: {kubelet: {registerWithFQDN: true}}}`
	)
	for name, c := range map[string]struct {
		hostname, domain string
		before, after    string
		worker           bool // the new configuration is a worker's
		want             error
	}{
		"unrelated change":         {hostname: "one", after: `{machine: {sysctls: {vm.swappiness: "1"}}}`},
		"pins the running name":    {hostname: "one", after: named},
		"names a nameless machine": {before: byAddress, after: named},
		"removes the hostname":     {hostname: "one", before: named, want: ErrUnsafeChange},
		"changes the hostname":     {hostname: "one", before: named, after: renamed, want: ErrUnsafeChange},
		"replaces a DHCP name":     {hostname: "one", after: renamed, want: ErrUnsafeChange},
		"generates another name":   {hostname: "talos-abc-def", after: byAddress, want: ErrUnsafeChange},
		"keeps a DHCP name":        {hostname: "one", after: byAddress},
		"adds the domain":          {hostname: "one", domain: "lan", after: qualified, want: ErrUnsafeChange},
		"has no domain to add":     {hostname: "one", after: qualified},
		"overrides the Node name":  {hostname: "one", after: `{machine: {kubelet: {extraArgs: {hostname-override: two}}}}`, want: ErrUnsafeChange},
		"changes the role":         {hostname: "one", worker: true, want: ErrUnsafeChange},
		"changes the DNS domain":   {hostname: "one", after: `{cluster: {network: {dnsDomain: other.local}}}`, want: ErrUnsafeChange},
		"takes a peer's address":   {after: `{machine: {network: {interfaces: [{interface: eth0, addresses: [10.0.0.2/24]}]}}}`, want: ErrUnsafeChange},
		"earlier patch version":    {hostname: "one", after: `{cluster: {apiServer: {image: "r.lan/kube-apiserver:v1.35.0"}}}`},
		"earlier API server":       {hostname: "one", after: `{cluster: {apiServer: {image: "r.lan/kube-apiserver:v1.34.0"}}}`, want: ErrDowngrade},
		"earlier kubelet":          {hostname: "one", after: `{machine: {kubelet: {image: "r.lan/kubelet:v1.34.0"}}}`, want: ErrDowngrade},
	} {
		current, err := load(patchedConfig(t, cloudv1.RoleControlPlane, c.before))
		if err != nil {
			t.Fatal(err)
		}
		role := cloudv1.RoleControlPlane
		if c.worker {
			role = cloudv1.RoleWorker
		}
		err = Running{Config: current, Hostname: c.hostname, Domain: c.domain, PeerAddresses: map[string]string{"10.0.0.2": "peer"}}.CheckChange(patchedConfig(t, role, c.after))
		if !errors.Is(err, c.want) {
			t.Errorf("%s: CheckChange = %v, want %v", name, err, c.want)
		}
	}
}

func TestCompareAddresses(t *testing.T) {
	const (
		vip         = `{machine: {network: {interfaces: [{interface: eth0, dhcp: true, vip: {ip: 10.0.0.9}}]}}}`
		vipDocument = `{apiVersion: v1alpha1, kind: Layer2VIPConfig, name: 10.0.0.9, link: eth0}`
		static      = `{machine: {network: {interfaces: [{interface: eth0, addresses: [10.0.0.1/24]}]}}}`
		otherStatic = `{apiVersion: v1alpha1, kind: LinkConfig, name: eth0, addresses: [{address: 10.0.0.2/24}]}`
	)
	for name, c := range map[string]struct {
		before, after, address string
		kept                   bool
	}{
		"removes the VIP":         {vip, "", "10.0.0.9", false},
		"rewrites the VIP":        {vip, vipDocument, "10.0.0.9", true},
		"keeps the lease":         {"", vip, "10.0.0.1", true},
		"pins the lease":          {"", static, "10.0.0.1", true},
		"replaces the lease":      {"", otherStatic, "10.0.0.1", false},
		"changes the address":     {static, otherStatic, "10.0.0.1", false},
		"turns DHCP off":          {"", `{apiVersion: v1alpha1, kind: LinkConfig, name: eth0, mtu: 9000}`, "10.0.0.1", false},
		"DHCP on another link":    {"", `{apiVersion: v1alpha1, kind: DHCPv4Config, name: eth1}`, "10.0.0.1", false},
		"DHCP on its link":        {"", `{apiVersion: v1alpha1, kind: DHCPv4Config, name: eth0}`, "10.0.0.1", true},
		"configures another link": {"", `{machine: {network: {interfaces: [{interface: eth1, mtu: 9000}]}}}`, "10.0.0.1", true},
		"returns to DHCP":         {static, "", "10.0.0.1", false},
	} {
		current, err := load(patchedConfig(t, cloudv1.RoleControlPlane, c.before))
		if err != nil {
			t.Fatal(err)
		}
		links := []cloudv1.Link{{Name: "eth0", Addresses: []string{"10.0.0.1/24"}}}
		got, err := CompareAddresses(current, patchedConfig(t, cloudv1.RoleControlPlane, c.after), links)
		a := netip.MustParseAddr(c.address)
		if err != nil || slices.Contains(got.Kept, a) != c.kept || slices.Contains(got.Dropped, a) == c.kept {
			t.Errorf("%s: got %+v, %v; want %s kept = %t", name, got, err, a, c.kept)
		}
	}
}
