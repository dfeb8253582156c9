package talos

import (
	"errors"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

func TestCheckChange(t *testing.T) {
	const (
		named     = `{apiVersion: v1alpha1, kind: HostnameConfig, auto: "off", hostname: one}`
		renamed   = `{apiVersion: v1alpha1, kind: HostnameConfig, auto: "off", hostname: two}`
		byAddress = `{apiVersion: v1alpha1, kind: HostnameConfig, auto: "off"}`
		qualified = `{machine: {kubelet: {registerWithFQDN: true}}}`
	)
	generate := func(role cloudv1.Role, patch string) []byte {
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
		"earlier patch version":    {hostname: "one", after: `{cluster: {apiServer: {image: "r.lan/kube-apiserver:v1.35.0"}}}`},
		"earlier API server":       {hostname: "one", after: `{cluster: {apiServer: {image: "r.lan/kube-apiserver:v1.34.0"}}}`, want: ErrDowngrade},
		"earlier kubelet":          {hostname: "one", after: `{machine: {kubelet: {image: "r.lan/kubelet:v1.34.0"}}}`, want: ErrDowngrade},
	} {
		current, err := load(generate(cloudv1.RoleControlPlane, c.before))
		if err != nil {
			t.Fatal(err)
		}
		role := cloudv1.RoleControlPlane
		if c.worker {
			role = cloudv1.RoleWorker
		}
		err = Running{Config: current, Hostname: c.hostname, Domain: c.domain}.CheckChange(generate(role, c.after))
		if !errors.Is(err, c.want) {
			t.Errorf("%s: CheckChange = %v, want %v", name, err, c.want)
		}
	}
}
