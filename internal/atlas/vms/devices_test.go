package vms

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/images"
	"freehold.dev/freehold/internal/kernel/resource"
)

func (f *fixture) specOnHost(name string) metalv1.VMSpec {
	f.t.Helper()
	vm := f.ready(name)
	return f.Host(vm.Status.Host).Spec(vm.Status.ID)
}

func (f *fixture) deleteImage(name string) error {
	_, err := images.ImageDefinition().Delete(f.t.Context(), f.Store, resource.Request{Name: name})
	return err
}

func imageReady(ready bool) func(*atlas.Image) {
	return func(i *atlas.Image) { atlas.SetCondition(&i.Status.Readiness, meta.ConditionReady, ready, "", "") }
}

func disc(image string) func(*spec) {
	return func(s *spec) { s.CDROMs = []atlasv1.CDROM{{Image: image}} }
}

// nics sets the interfaces from a list of NETWORK or NETWORK=MAC.
func nics(list string) func(*spec) {
	return func(s *spec) {
		s.NICs = nil
		for entry := range strings.FieldsSeq(list) {
			network, mac, _ := strings.Cut(entry, "=")
			s.NICs = append(s.NICs, atlasv1.NIC{Network: network, MAC: mac})
		}
	}
}

func TestInstallFromISO(t *testing.T) {
	inRegion(t, []string{"h1"}, func(t *testing.T, f *fixture) {
		f.AddImage("installer", atlastest.ISO, func(i *atlas.Image) { i.Status.Content.Firmware = uefi })
		f.create("pc", disc("installer"), func(s *spec) { s.Image = "" })
		got := f.specOnHost("pc")
		equal(t, "firmware", got.Image.Firmware, metalv1.FirmwareUEFI)
		equal(t, "discs", len(got.CDs), 1)
		equal(t, "display", got.Devices.Display, true)
		f.refused(f.deleteImage("installer"), "eject it first")
		f.refused(f.tryUpdate("pc", func(s *spec) { s.Hardware.Firmware = bios }), "cannot be changed")

		// A restart waits for the next disc, which turns out to be a disk.
		f.AddImage("late", imageReady(false))
		f.update("pc", func(s *spec) { s.CDROMs[0].Image, s.Restarts = "late", 1 })
		equal(t, "restarts", f.reason("pc", reasonImageNotReady, "late").Status.Restarts, 0)
		atlastest.Edit(f.Region, atlas.Images, "late", imageReady(true))
		f.reason("pc", reasonImageUnsuitable, "not an ISO")

		f.update("pc", disc(""))
		equal(t, "discs after ejecting", len(f.specOnHost("pc").CDs), 0)
		f.must(f.deleteImage("installer"))
		exported := &resource.Export{Spec: map[string]any{}}
		f.must(export(nil, f.vm("pc"), exported))
		equal(t, "export is incomplete", exported.Incomplete != "", true)
		f.update("pc", func(s *spec) { s.CDROMs = nil })
		f.reason("pc", reasonRestartRequired, "")
		f.atRest()
	})
}

func TestBlankDiskNeedsADiscThatBoots(t *testing.T) {
	inRegion(t, []string{"h1"}, func(t *testing.T, f *fixture) {
		for name, firmware := range map[string]string{"drivers": "", "legacy": bios, "modern": uefi} {
			f.AddImage(name, atlastest.ISO, func(i *atlas.Image) {
				i.Status.Content.Firmware = firmware
				i.Status.Content.Hardware.Firmware = firmware
			})
		}
		f.create("pc", disc("drivers"), func(s *spec) { s.Image = "" })
		f.reason("pc", reasonImageUnsuitable, "no drive has a bootable disc")
		f.update("pc", func(s *spec) {
			s.CDROMs = append(s.CDROMs, atlasv1.CDROM{Image: "legacy"})
			s.Hardware.SecureBoot = true
		})
		f.reason("pc", reasonImageUnsuitable, "boots only with bios")
		f.update("pc", func(s *spec) {
			s.CDROMs[1].Image = "modern"
			s.Hardware.SecureBoot = false
		})
		equal(t, "firmware", f.specOnHost("pc").Image.Firmware, metalv1.FirmwareUEFI)
	})
}

func TestFailingDiscGetsNewURL(t *testing.T) {
	inRegion(t, []string{"h1"}, func(t *testing.T, f *fixture) {
		f.AddImage("tools", atlastest.ISO)
		f.create("pc", disc("tools"))
		before, id := f.specOnHost("pc").CDs, f.vm("pc").Status.ID
		atlastest.Edit(f.Region, atlas.Hosts, "h1", func(h *atlas.Host) { h.Status.Certificate.Fingerprint = "rejoined" })
		f.Host("h1").FailDownload(id)
		<-time.After(20 * time.Second)
		equal(t, "same URL", slices.Equal(f.Host("h1").Spec(id).CDs, before), false)
	})
}

func TestFailingImageGetsNewURL(t *testing.T) {
	inRegion(t, []string{"h1"}, func(t *testing.T, f *fixture) {
		f.create("web")
		before, id := f.specOnHost("web").Image.RootFS.URL, f.vm("web").Status.ID
		atlastest.Edit(f.Region, atlas.Hosts, "h1", func(h *atlas.Host) { h.Status.Certificate.Fingerprint = "rejoined" })
		f.Host("h1").FailDownload(id)
		<-time.After(20 * time.Second)
		equal(t, "same URL", f.Host("h1").Spec(id).Image.RootFS.URL == before, false)
	})
}

func TestHardwareDefaults(t *testing.T) {
	inRegion(t, []string{"h1"}, func(t *testing.T, f *fixture) {
		f.AddImage("appliance", func(i *atlas.Image) {
			i.Status.Content.Hardware = atlasv1.Hardware{DiskBus: sata, NICModel: e1000}
			i.Status.Content.Resources.MemoryMiB = 512
		})
		manifest := func(s *spec) { *s = spec{Image: "appliance", Hardware: atlasv1.Hardware{TPM: true}} }
		f.create("box", manifest)
		equal(t, "memory", f.specOnHost("box").MemoryMiB, 512)
		f.must(f.deleteImage("appliance"))
		before := f.vm("box").Revision
		f.update("box", manifest)
		equal(t, "revision", f.vm("box").Revision, before)
		f.update("box", func(s *spec) { s.Hardware.TPM = false })
		equal(t, "devices", fmt.Sprint(f.specOnHost("box").Devices), fmt.Sprint(metalv1.Devices{DiskBus: "sata", RoutedNIC: "e1000", Display: true}))

		f.stop()
		f.AddVM("headless", "h1")
		f.start()
		f.update("headless", func(s *spec) { s.Metadata = map[string]string{"a": "b"} })
		equal(t, "display", f.ready("headless").Status.Hardware.Display, atlasv1.DisplayNone)

		f.AddImage("late", imageReady(false))
		f.create("mistake", func(s *spec) { s.Image = "late" })
		atlastest.Edit(f.Region, atlas.Images, "late", atlastest.ISO)
		atlastest.Edit(f.Region, atlas.Images, "late", imageReady(true))
		f.reason("mistake", reasonImageUnsuitable, "spec.cdroms")
	})
}

func TestBridgedInterfaces(t *testing.T) {
	inRegion(t, []string{"h1", "h2"}, func(t *testing.T, f *fixture) {
		f.addPool("192.0.2.1-192.0.2.5")
		f.AddNetwork("lan", "br0")
		f.AddNetwork("dmz", "br1")
		f.create("nas", nics("lan"))
		f.reason("nas", reasonUnschedulable, "h1, h2: has no bridge br0")
		f.Host("h2").SetFeatures(atlastest.Features("br0"))
		equal(t, "routed interface", f.specOnHost("nas").Devices.RoutedNIC, metalv1.NICNone)
		s := f.vm("nas").Status
		equal(t, "has an address", s.MeshIPv4.IsValid() || s.PublicIPv4.IsValid(), false)
		f.Host("h2").SetGuestAddresses(s.ID, s.NICs[0].MAC, netip.MustParseAddr("192.0.2.1"))
		vm := f.await("nas", "has an address", func(vm *atlas.VM) bool { return len(vm.Status.NICs[0].Addresses) == 1 })
		equal(t, "manifest", vm.Status.Manifest, s.Manifest)

		firewall := func(s *spec) { s.Network.Firewall = &atlasv1.Firewall{} }
		f.refused(f.tryUpdate("nas", firewall), "applies only to the routed interface")
		f.refused(f.tryUpdate("nas", func(s *spec) { s.Network.AddressPool = "lan" }), "needs a routed interface")
		f.refused(f.tryUpdate("nas", nics("lan dmz")), "h2: has no bridge br1")
		f.refused(f.tryCreate("twin", nics("lan="+strings.ToUpper(s.NICs[0].MAC))), `belongs to virtual machine "nas"`)
		f.create("router", nics("lan"), firewall)
		f.reason("router", "", "bridged interfaces are unrestricted")
		f.atRest()
	})
}

func TestRemovedInterfaceIsHeldUntilRestart(t *testing.T) {
	inRegion(t, []string{"h1"}, func(_ *testing.T, f *fixture) {
		f.AddNetwork("lan", "br0")
		f.Host("h1").SetFeatures(atlastest.Features("br0"))
		attach, detach := nics("lan=02:00:00:00:00:01"), nics("")
		f.create("nas", attach)
		for _, edit := range []func(*spec){detach, attach, detach} {
			f.ready("nas")
			f.update("nas", edit)
			f.refused(f.tryCreate("twin", attach), `belongs to virtual machine "nas"`)
		}
		f.reason("nas", reasonRestartRequired, "")
		f.refused(f.tryCreate("twin", attach), "until that stops or restarts")
		f.update("nas", func(s *spec) { s.Restarts++ })
		f.ready("nas")
		f.create("twin", attach, func(s *spec) { s.Power = atlasv1.PowerStopped })
		f.ready("twin")
		f.update("twin", detach)
		f.update("nas", attach)
		f.ready("nas")
		f.ready("twin")
		f.atRest()
	})
}

func TestInvalidDevices(t *testing.T) {
	f := newFixture(t)
	f.AddImage("installer", atlastest.ISO)
	f.AddImage("direct", func(i *atlas.Image) { i.Status.Content.Files[atlasv1.FileKernel] = atlasv1.File{} })
	for want, edit := range map[string]func(*spec){
		"is an ISO":                func(s *spec) { s.Image = "installer" },
		"not an ISO":               disc("debian"),
		"no such image":            disc("absent"),
		"no such network":          nics("absent"),
		"spec.nics[0].mac":         nics("lan=01:00:00:00:00:01"),
		"spec.nics[1].mac":         nics("lan=02:00:00:00:00:0a lan=02-00-00-00-00-0A"),
		"spec.nics:":               nics(strings.Repeat("lan ", 9)),
		"spec.cdroms:":             func(s *spec) { s.CDROMs = make([]atlasv1.CDROM, 3) },
		"spec.image:":              func(s *spec) { *s = spec{CDROMs: make([]atlasv1.CDROM, 1)} },
		"no such drive":            func(s *spec) { s.Hardware.BootOrder = []string{"cdrom0"} },
		"spec.hardware.secureBoot": func(s *spec) { s.Hardware = atlasv1.Hardware{Firmware: bios, SecureBoot: true} },
		"spec.hardware.diskBus":    func(s *spec) { s.Image, s.Hardware.DiskBus = "direct", sata },
	} {
		f.refused(f.tryCreate("bad", edit), want)
	}
}

func TestInterfacesKeepTheirIdentity(t *testing.T) {
	const prefix = "02:00:00:00:00:0"
	// want has the index of each interface, and the last digit of its address.
	for _, tt := range []struct{ before, after, want string }{
		{"a b c", "c a", "2:2 0:0"},
		{"a b", "b a", "1:1 0:0"},
		{"a b", "c a b", "2: 0:0 1:1"},
		{"a b", "a c", "0:0 1:1"},
		{"a a", "a=" + prefix + "1", "1:1"},
		{"a a", "a=" + prefix + "9 a", "0:9 1:1"},
		{"a a", "b a", "0:0 1:1"},
		{"a", "a a=" + prefix + "0", "1: 0:0"},
		{"a=" + prefix + "0", "a", "0:0"},
	} {
		var old, vm atlas.VM
		nics(tt.before)(&old.Spec)
		nics(tt.after)(&vm.Spec)
		for i, nic := range old.Spec.NICs {
			old.Status.NICs = append(old.Status.NICs, atlasv1.NICStatus{Network: nic.Network, Index: i, MAC: fmt.Sprint(prefix, i)})
		}
		var got []string
		for _, nic := range identifyNICs(&old, vm.Spec.NICs) {
			got = append(got, fmt.Sprint(nic.Index, ":", strings.TrimPrefix(nic.MAC, prefix)))
		}
		equal(t, tt.before+" -> "+tt.after, strings.Join(got, " "), tt.want)
	}
}
