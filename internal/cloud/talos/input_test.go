package talos

import (
	"slices"
	"testing"

	"github.com/siderolabs/talos/pkg/machinery/config"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
)

// patchedVM returns the validated configuration of a control-plane VM with one patch.
func patchedVM(t *testing.T, tenant *cloud.Tenant, patch string) config.Provider {
	t.Helper()
	tenant.Name = "prod"
	tenant.Spec.TalosVersion = cloudv1.DefaultTalosVersion
	tenant.Spec.ConfigPatches = []cloudv1.InlinePatch{{Name: "p", Patch: patch}}
	g := &cloud.NodeGroup{Spec: cloudv1.NodeGroupSpec{ProviderClass: cloud.ClassAtlas}}
	g.Labels = map[string]string{cloudv1.LabelRole: string(cloudv1.RoleControlPlane)}
	in := InputOf(tenant, nil, g)
	if err := CheckConfig(in); err != nil {
		t.Fatalf("%s: %v", patch, err)
	}
	cfg, err := preview(in, nil)
	if err != nil {
		t.Fatal(err)
	}
	return cfg
}

func TestFlannelAddressFollowsEffectOfPatches(t *testing.T) {
	const mesh = "--iface-regex=^(10|100|172|192)[.]"
	for _, c := range []struct {
		cni, patch string
		want       []string
	}{
		{"", "# cni\nmachine: {env: {BIN: /opt/cni/bin}}", []string{mesh}},
		{"", "cluster: {network: {cni: {name: flannel, flannel: {extraArgs: [--v=2]}}}}", []string{"--v=2", mesh}},
		{"", "cluster: {network: {cni: {name: flannel, flannel: {extraArgs: [--iface=eth1]}}}}", []string{"--iface=eth1"}},
		{"", "[{op: add, path: /cluster/network/cni, value: {name: flannel}}]", []string{mesh}},
		{"", "[{op: add, path: /cluster/network/cni, value: {name: none}}]", nil},
		{"", "[{op: replace, path: /cluster/network, value: {dnsDomain: cluster.local}}]", []string{mesh}},
		{cloud.CNINone, "cluster: {network: {cni: {name: flannel}}}", []string{mesh}},
		{cloud.CNINone, "machine: {env: {A: flannel}}", nil},
	} {
		tenant := &cloud.Tenant{}
		tenant.Spec.Plugins.CNI.Type = c.cni
		got := patchedVM(t, tenant, c.patch).Cluster().Network().CNI().Flannel().ExtraArgs()
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: flannel's arguments = %q, want %q", c.patch, got, c.want)
		}
	}
}

func TestIssuerFollowsEffectOfPatches(t *testing.T) {
	const old = "https://old.example.com:6443"
	for patch, want := range map[string][]string{
		"# service-account-issuer\nmachine: {env: {A: api-audiences}}":                 {old, old},
		"cluster: {apiServer: {extraArgs: {api-audiences: own}}}":                      {old, "own"},
		"[{op: add, path: /cluster/apiServer/extraArgs, value: {api-audiences: own}}]": {old, "own"},
	} {
		tenant := &cloud.Tenant{}
		tenant.Spec.ControlPlaneEndpoint = "https://new.example.com:6443"
		tenant.Status.ServiceAccountIssuer = old
		args := patchedVM(t, tenant, patch).Cluster().APIServer().ExtraArgs()
		if got := slices.Concat(args["service-account-issuer"], args["api-audiences"]); !slices.Equal(got, want) {
			t.Errorf("%s: issuer and audience = %q, want %q", patch, got, want)
		}
	}
}
