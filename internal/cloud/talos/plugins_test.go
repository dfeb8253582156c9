package talos_test

import (
	"strings"
	"testing"

	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/config/configloader"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
)

// configWith returns the configuration of an encrypted control-plane machine.
func configWith(t *testing.T, p cloudv1.Plugins) config.Provider {
	t.Helper()
	in := input(cloudv1.RoleControlPlane)
	in.Patches = talos.BasePatches(cloudv1.TenantSpec{Plugins: p}, in.Role)
	policy, err := talos.PatchedInstall(in)
	if err != nil {
		t.Fatal(err)
	}
	in.Patches = append(in.Patches, policy.Patches(&cloud.Machine{Status: cloudv1.MachineStatus{Install: &cloudv1.Install{Encrypted: true}}})...)
	text, err := talos.Generate(in, newSecrets(t))
	if err != nil {
		t.Fatal(err)
	}
	cfg, err := configloader.NewFromBytes(text)
	if err != nil {
		t.Fatal(err)
	}
	return cfg
}

func TestKubeProxyReplacement(t *testing.T) {
	for values, proxy := range map[string]bool{"": true, "kubeProxyReplacement: false": true, "kubeProxyReplacement: true": false, "kubeProxyReplacement: \"true\"": false} {
		if got := configWith(t, cloudv1.Plugins{CNI: cloudv1.CNI{Type: "cilium", Values: values}}).Cluster().Proxy().Enabled(); got != proxy {
			t.Errorf("%q: kube-proxy %t", values, got)
		}
	}
}

func TestLocalVolume(t *testing.T) {
	for selector, want := range map[string]string{"": "system_disk", "!system_disk": "!system_disk"} {
		cfg := configWith(t, cloudv1.Plugins{CSI: cloudv1.CSI{Type: "local-path", DiskSelector: selector}})
		volume := cfg.UserVolumeConfigs()[0]
		provisioning := volume.Provisioning()
		if provisioning.DiskSelector().ValueOrZero().String() != want || provisioning.MinSize().ValueOrZero() != 1<<30 || volume.Encryption() == nil {
			t.Errorf("selector %q: the user volume is %+v", selector, volume)
		}
		ephemeral, _ := cfg.Volumes().ByName("EPHEMERAL")
		if limited := ephemeral.Provisioning().MaxSize().IsPresent(); limited != (selector == "") {
			t.Errorf("selector %q: EPHEMERAL is limited: %t", selector, limited)
		}
	}
}

func TestLocalVolumeNeedsRoom(t *testing.T) {
	const smaller = "{apiVersion: v1alpha1, kind: VolumeConfig, name: EPHEMERAL, provisioning: {maxSize: 4GiB}}"
	for _, c := range []struct {
		gib      int64
		selector string
		patches  []string
		refused  bool
	}{{gib: 32, refused: true}, {gib: 44}, {gib: 32, selector: "!system_disk"}, {gib: 8, patches: []string{smaller}}} {
		in := input(cloudv1.RoleWorker)
		spec := cloudv1.TenantSpec{Plugins: cloudv1.Plugins{CSI: cloudv1.CSI{Type: "local-path", DiskSelector: c.selector}}}
		in.Patches = append(talos.BasePatches(spec, in.Role), c.patches...)
		policy, err := talos.PatchedInstall(in)
		m := new(cloud.Machine)
		m.Status.Hardware.BlockDevices = []cloudv1.BlockDevice{{Name: "/dev/sda", Size: c.gib << 30}}
		problem := policy.Choose(m).Error
		if err != nil || strings.Contains(problem, "local-path") != c.refused {
			t.Errorf("%+v: got %q, %v", c, problem, err)
		}
	}
}
