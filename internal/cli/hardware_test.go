package cli

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"io"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/fstest"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
)

const sampleImages = "../../kernel/diskimage/testdata"

func TestHardwareCommands(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		vm := func() *atlas.VM { return atlastest.Get(r, atlas.VMs, "nas") }
		r.Host("h1").SetFeatures(atlastest.Features("br0"))
		s.ok("create", "image", "installer", "--file", filepath.Join(testdata, sampleImages, "hybrid.iso.gz"))
		s.okLine("create network lan --bridge br0 --wait")
		has(t, s.ok("__complete", "create", "vm", "nas", "--nic", ""), "lan\n")
		has(t, s.fails("create", "vm", "nas", "--nic", "lan,vlan=3"), "--nic", "vlan=3")
		has(t, s.transcript("create vm nas --cdrom installer --network lan --dry-run"), "not on bridge br0", "--nic lan")
		has(t, s.transcript("create vm nas --cdrom installer --tpm --nic lan --nic lan --wait"), "console nas --graphical", "is running")
		has(t, s.run("ssh", "nas").err, "no routed interface")

		nics := vm().Status.NICs
		host, id := onHost(r, "nas")
		host.SetGuestAddresses(id, nics[1].MAC, netip.MustParseAddr("198.51.100.7"))
		<-time.After(time.Minute)
		for _, command := range []string{"get vms", "describe vm nas", "describe network lan", "start vm nas --wait"} {
			has(t, s.transcript(command), "198.51.100.7")
		}

		s.okLine("eject cdrom nas --wait")
		has(t, s.transcript("describe vm nas"), "- {}")
		has(t, s.fails("eject", "cdrom", "nas", "--drive", "1"), "no drive 1")
		has(t, s.transcript("insert cdrom nas --image installer --drive 1 --wait"), "freehold restart vm nas")
		s.okLine("set hardware nas --disk-bus sata --wait")
		if spec := vm().Spec; !slices.Equal(spec.CDROMs, []atlasv1.CDROM{{}, {Image: "installer"}}) || !spec.Hardware.TPM || spec.Hardware.DiskBus != "sata" {
			t.Errorf("spec = %+v", spec)
		}

		has(t, s.fails("detach", "nic", "nas", "--network", "lan"), "--mac")
		s.ok("detach", "nic", "nas", "--mac", nics[0].MAC)
		if got := vm().Status.NICs; len(got) != 1 || got[0].MAC != nics[1].MAC || got[0].Index != nics[1].Index {
			t.Errorf("interfaces = %+v, want the second of %+v", got, nics)
		}
	})
}

func TestHardwarePagesWork(t *testing.T) {
	sample := func(name string) []byte {
		data, err := os.ReadFile(filepath.Join(testdata, sampleImages, name))
		must(t, err)
		return data
	}
	compressed, err := gzip.NewReader(bytes.NewReader(sample("stream.vmdk.gz")))
	must(t, err)
	vmdk, err := io.ReadAll(compressed)
	must(t, err)
	var ova bytes.Buffer
	archive := tar.NewWriter(&ova)
	must(t, archive.AddFS(fstest.MapFS{"wiki.ovf": {Data: sample("vmware.ovf")}}))
	must(t, archive.AddFS(fstest.MapFS{"app disk.vmdk": {Data: vmdk}}))
	must(t, archive.Close())

	for page, files := range map[string]map[string][]byte{
		"install-from-an-iso.md": {"installer.iso": sample("hybrid.iso.gz"), "windows-11.iso": sample("uefi.iso.gz"), "virtio-win.iso": sample("data.iso.gz")},
		"import-a-vm.md":         {"wiki.ova": ova.Bytes(), "files.vhdx": sample("dynamic.vhdx.gz")},
		"put-vms-on-the-lan.md":  nil,
	} {
		t.Run(page, func(t *testing.T) {
			withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
				r.Host("h1").SetFeatures(atlastest.Features("br0"))
				s.ok("create", "image", "debian-13", "--file", "disk.raw")
				for name, data := range files {
					s.file(name, string(data))
				}
				has(t, s.runPage("how-to/"+page), codeBlocks(t, "how-to/"+page, "text")...)
			})
		})
	}
}

func TestLoadBalancerPageWorks(t *testing.T) {
	withHosts(t, func(t *testing.T, s *shell, _ *atlastest.Region) {
		s.ok("create", "image", "debian-13", "--file", "disk.raw")
		s.ok("create", "vm", "web-1", "--image", "debian-13", "--wait")
		s.ok("create", "vm", "web-2", "--image", "debian-13", "--wait")
		has(t, s.runPage("how-to/use-a-load-balancer.md"), "2 of 2 VMs are healthy")
	})
}
