package talos_test

import (
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
)

func TestChooseInstallDisk(t *testing.T) {
	type disks = []cloudv1.BlockDevice
	usb := cloudv1.BlockDevice{Name: "/dev/sda", Size: 64 << 30, Transport: "usb"}
	nvme := cloudv1.BlockDevice{Name: "/dev/nvme0n1", Size: 64 << 30, Links: []string{"/dev/disk/by-id/x"}}
	vda := cloudv1.BlockDevice{Name: "/dev/vda", Size: 64 << 30}
	system := cloudv1.BlockDevice{Name: "/dev/vdb", Size: 64 << 30, SystemDisk: true}
	secrets := newSecrets(t)
	for name, test := range map[string]struct {
		disks                          disks
		patch, override, want, problem string
	}{
		"only suitable":          {disks: disks{usb, nvme, {Name: "/dev/vdc", Size: 1 << 30}, {Name: "/dev/dm-0", Size: 64 << 30}}, want: "disk: /dev/nvme0n1"},
		"installed":              {disks: disks{vda, system}, want: "disk: /dev/vdb"},
		"ambiguous":              {disks: disks{nvme, vda}, problem: "several disks"},
		"only USB":               {disks: disks{usb}, problem: "/dev/sda (usb, 64 GiB)"},
		"none":                   {problem: "no internal disk"},
		"patched link":           {disks: disks{nvme, vda}, patch: "disk: /dev/disk/by-id/x", want: "disk: /dev/disk/by-id/x"},
		"patched to the default": {disks: disks{nvme}, patch: "disk: /dev/sda", problem: "no disk /dev/sda"},
		"selector":               {disks: disks{nvme, vda}, patch: "diskSelector: {type: nvme}", want: "diskSelector:"},
		"override of selector":   {disks: disks{nvme, vda}, patch: "diskSelector: {type: nvme}", override: "/dev/vda", want: "disk: /dev/vda"},
		"override of patch":      {disks: disks{usb}, patch: "disk: /dev/vda", override: "/dev/sda", want: "disk: /dev/sda"},
		"missing override":       {disks: disks{nvme}, override: "/dev/vda", problem: "no disk /dev/vda"},
		"override but installed": {disks: disks{vda, system}, override: "/dev/vda", problem: "already installed on /dev/vdb"},
	} {
		t.Run(name, func(t *testing.T) {
			in := input(cloudv1.RoleWorker)
			if test.patch != "" {
				in.Patches = []string{"machine: {install: {" + test.patch + "}}"}
			}
			policy, err := talos.PatchedInstall(in)
			if err != nil {
				t.Fatal(err)
			}
			m := &cloud.Machine{Spec: cloudv1.MachineSpec{InstallDisk: test.override}}
			m.Status.Hardware.BlockDevices = test.disks
			m.Status.Install = new(policy.Choose(m))
			if got := m.Status.Install.Error; !strings.Contains(got, test.problem) || (got == "") != (test.problem == "") {
				t.Fatalf("error = %q, want %q", got, test.problem)
			}
			in.Patches = append(in.Patches, policy.Patches(m)...)
			text, err := talos.Generate(in, secrets)
			if err != nil || !strings.Contains(string(text), test.want) || test.override != "" && strings.Contains(string(text), "diskSelector") {
				t.Errorf("patches %q: error %v, or %q does not decide the disk", in.Patches, err, test.want)
			}
		})
	}
}

func TestInstallerMatchesMachine(t *testing.T) {
	id := strings.Repeat("a", 64)
	for want, status := range map[string]cloudv1.MachineStatus{
		"ghcr.io/siderolabs/installer:v1.12.7":                            {},
		"factory.talos.dev/openstack-installer/" + id + ":v1.12.7":        {Schematic: cloudv1.Schematic{ID: id}, Platform: "openstack"},
		"factory.talos.dev/metal-installer-secureboot/" + id + ":v1.12.7": {Schematic: cloudv1.Schematic{ID: id}, SecureBoot: true},
	} {
		if got := (talos.InstallPolicy{}).Installer(status, "1.12.7"); got != want {
			t.Errorf("Installer = %q, want %q", got, want)
		}
	}
}

func TestSystemVolumesAreEncrypted(t *testing.T) {
	const ownKey = "{provider: luks2, keys: [{slot: 0, nodeID: {}}]}"
	secrets := newSecrets(t)
	for _, test := range []struct {
		version, patch string
		passphrases    int
	}{
		{"1.2.9", "", 2}, {"1.11.5", "", 2}, {"1.12.6", "", 2}, {"1.13.7", "", 2},
		{"1.11.5", "machine: {systemDiskEncryption: {state: " + ownKey + ", ephemeral: " + ownKey + "}}", 0},
		{"1.12.6", "{apiVersion: v1alpha1, kind: VolumeConfig, name: STATE, encryption: " + ownKey + "}", 1},
		{"1.12.6", "{apiVersion: v1alpha1, kind: VolumeConfig, name: EPHEMERAL, provisioning: {maxSize: 50GiB}}", 2},
	} {
		in := input(cloudv1.RoleWorker)
		if in.TalosVersion = test.version; test.patch != "" {
			in.Patches = []string{test.patch}
		}
		policy, err := talos.PatchedInstall(in)
		if err != nil {
			t.Fatal(err)
		}
		policy.Encrypt = true
		m := &cloud.Machine{}
		if patches := policy.Patches(m); patches != nil {
			t.Errorf("a machine that was installed earlier gets the patches %q", patches)
		}
		m.Status.Hardware.BlockDevices = []cloudv1.BlockDevice{{Name: "/dev/sda", Size: 64 << 30}}
		m.Status.Install = new(policy.Choose(m))
		in.Patches = append(in.Patches, policy.Patches(m)...)
		data, err := talos.Generate(in, secrets)
		if text := string(data); err != nil || strings.Count(text, "provider: luks2") != 2 || strings.Count(text, "passphrase:") != test.passphrases {
			t.Errorf("Talos %s with patches %q: error %v, or not two encrypted volumes with %d passphrases", test.version, in.Patches, err, test.passphrases)
		}
	}
}

func TestAdoptedMachineKeepsSchematicUntilImageChanges(t *testing.T) {
	a, b, c := strings.Repeat("a", 64), strings.Repeat("b", 64), strings.Repeat("c", 64)
	image := func(id, version string) string { return "factory.talos.dev/installer/" + id + ":v" + version }
	running := cloudv1.Schematic{ID: a, Installer: image(b, "1.12.6")}
	for _, test := range []struct {
		image   string
		adopted bool
		want    string
	}{
		{image(b, "1.12.6"), true, ""}, {image(b, "1.12.7"), true, ""}, {image(c, "1.12.6"), true, c},
		{image(a, "1.12.6"), true, ""}, {image(b, "1.12.6"), false, b},
	} {
		if got := (talos.InstallPolicy{Image: test.image}).NextSchematic(running, test.adopted); got != test.want {
			t.Errorf("%+v: NextSchematic = %q", test, got)
		}
	}
}
