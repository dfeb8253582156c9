package talos

import (
	"slices"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
)

func TestVMsUseTheMesh(t *testing.T) {
	for name, c := range map[string]struct {
		cni, patch string
		flannel    bool
	}{
		"default":       {flannel: true},
		"no CNI":        {cni: cloud.CNINone},
		"CNI by patch":  {patch: `{"cluster":{"network":{"cni":{"name":"none"}}}}`},
		"another patch": {patch: `{"machine":{"nodeLabels":{"a":"b"}}}`, flannel: true},
	} {
		tenant, g := &cloud.Tenant{}, &cloud.NodeGroup{}
		tenant.Name, tenant.Spec.TalosVersion, tenant.Spec.Plugins.CNI.Type = "prod", cloudv1.DefaultTalosVersion, c.cni
		g.Labels, g.Spec.ProviderClass = map[string]string{cloudv1.LabelRole: string(cloudv1.RoleControlPlane)}, cloud.ClassAtlas
		if c.patch != "" {
			g.Spec.ConfigPatches = []cloudv1.InlinePatch{{Name: "p", Patch: c.patch}}
		}
		in := InputOf(tenant, nil, g)
		in.Patches = append(in.Patches, cloud.CertificatePatch(in.Role, "192.0.2.7"))
		if err := CheckConfig(in); err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		cfg, _ := preview(in, nil)
		machine, cluster := cfg.Machine(), cfg.Cluster()
		if !slices.Equal(machine.Kubelet().NodeIP().ValidSubnets(), meshSubnets) || !slices.Equal(cluster.Etcd().AdvertisedSubnets(), meshSubnets) ||
			!slices.Contains(machine.Security().CertSANs(), "192.0.2.7") || !slices.Contains(cluster.CertSANs(), "192.0.2.7") ||
			machine.Install().Disk() != "/dev/vda" || len(cluster.Proxy().ExtraArgs()) != 1 {
			t.Errorf("%s: the configuration lacks some of %s", name, in.Patches)
		}
		if args := cluster.Network().CNI().Flannel().ExtraArgs(); len(args) > 0 != c.flannel {
			t.Errorf("%s: flannel's arguments: %q", name, args)
		}
	}
}

func TestCertificatesCoverLoadBalancerBehindName(t *testing.T) {
	const address = "192.0.2.9"
	tenant := &cloud.Tenant{Spec: cloudv1.TenantSpec{TalosVersion: cloudv1.DefaultTalosVersion, ControlPlaneEndpoint: "https://example.com:6443"}}
	tenant.Name = "prod"
	tenant.Status.LoadBalancerAddress = address
	g := &cloud.NodeGroup{Spec: cloudv1.NodeGroupSpec{ProviderClass: cloud.ClassAtlas}}
	g.Labels = map[string]string{cloudv1.LabelRole: string(cloudv1.RoleControlPlane)}
	in := InputOf(tenant, nil, g)
	in.Patches = append(in.Patches, cloud.CertificatePatch(in.Role, "192.0.2.7"))
	cfg, err := preview(in, nil)
	if err != nil {
		t.Fatal(err)
	}
	if !slices.Contains(cfg.Cluster().CertSANs(), address) || !slices.Contains(cfg.Machine().Security().CertSANs(), address) {
		t.Errorf("a certificate lacks %s: %s", address, in.Patches)
	}
}
