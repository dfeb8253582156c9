package atlas_test

import (
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/resource"
)

func (h *history) addLAN() {
	h.AddNetwork("lan", "br0")
	h.Host("h1").SetFeatures(atlastest.Features("br0"))
}

func (h *history) hasDevices(name string, want metalv1.Devices, discs int) {
	h.t.Helper()
	if got := h.onHost(h.ready(name)).Desired; !resource.EqualJSON(got.Devices, want) || len(got.CDs) != discs {
		h.t.Errorf("%s has %+v and %v, want %+v and %d discs", name, got.Devices, got.CDs, want, discs)
	}
}

func TestDevicesSurviveLossOfDatabase(t *testing.T) {
	inHistory(t, func(_ *testing.T, h *history) {
		h.addLAN()
		h.AddImage("installer", atlastest.ISO)
		h.create("pc", func(vm *atlasv1.VirtualMachine) {
			vm.Spec = vmSpec{CDROMs: []atlasv1.CDROM{{Image: "installer"}}, NICs: []atlasv1.NIC{{Network: "lan"}}}
			vm.Spec.Hardware = atlasv1.Hardware{SecureBoot: true, TPM: true, DiskBus: "sata"}
		})
		h.Host("h2").SetFeatures(atlasv1.HostFeatures{UEFI: true, SecureBoot: true})
		h.is(atlas.Migrations.Kind, h.startMigration("pc", ""), "h2: offers no TPM; h3: has no bridge br0")
		h.Host("h3").SetFeatures(atlastest.Features("br0"))
		h.moved("pc", "h3")

		backup := h.backUp()
		h.must(h.tryUpdate("pc", func(vm *atlas.VM) { vm.Spec.NICs = append(vm.Spec.NICs, atlasv1.NIC{Network: "lan"}) }))
		pc := h.ready("pc")
		want := h.onHost(pc).Desired.Devices
		h.restore(backup)
		h.finding(stored("pc"), "status.nics", "devices change")
		h.resolve(stored("pc"), meta.ResolutionAccept)
		h.hasDevices("pc", want, 1)

		manual := h.Host("h3").Spec(pc.Status.ID)
		manual.Devices.BridgedNICs = []metalv1.BridgedNIC{{Index: 3, Bridge: "br0", MAC: "02:00:00:00:00:01", Model: metalv1.NICE1000}}
		h.Host("h1").Seed("manual", manual)
		h.replaceServer()
		h.AddNetwork("lan", "br9")
		h.finding(unknown(pc), "no network has its bridge br0")
		h.AddNetwork("home", "br0")
		h.resolve(unknown(pc), meta.ResolutionAccept)
		h.resolve(atlas.UnknownReference("h1", "manual"), meta.ResolutionAccept)
		h.hasDevices("pc", want, 1)
		h.hasDevices("manual", manual.Devices, 1)

		h.must(h.tryUpdate("pc", func(vm *atlas.VM) { vm.Spec.NICs = nil }))
		h.ready("pc")
		h.replaceServer()
		h.resolve(unknown(pc), meta.ResolutionAccept)
		if len(h.ready("pc").Status.ReleasingNICs) == 0 {
			h.t.Error("the interfaces that the guest still has were released")
		}
	})
}

func TestDevicesAreClonedAndRestored(t *testing.T) {
	withDatabase(t, func(t *testing.T, h *history) {
		h.addLAN()
		h.AddImage("tools", atlastest.ISO, func(i *atlas.Image) {
			h.must(h.blobs.Put(t.Context(), "images/"+i.Status.Content.Files[atlasv1.FileRootFS].SHA256, strings.NewReader("tools")))
		})
		h.must(h.tryUpdate("db", func(vm *atlas.VM) {
			vm.Spec.Hardware = atlasv1.Hardware{TPM: true, NICModel: "e1000"}
			vm.Spec.CDROMs = []atlasv1.CDROM{{Image: "tools"}}
			vm.Spec.NICs = []atlasv1.NIC{{Network: "lan"}, {Network: "lan"}, {Network: "lan", MAC: "02:00:00:00:00:01"}}
		}))
		h.must(h.tryUpdate("db", func(vm *atlas.VM) { vm.Spec.NICs = []atlasv1.NIC{vm.Spec.NICs[2], vm.Spec.NICs[0]} }))
		db := h.ready("db")
		want := h.onHost(db).Desired.Devices
		h.backUpVM()
		previewed := &atlasv1.VirtualMachine{Spec: vmSpec{Backup: "nightly"}}
		previewed.Metadata.Name = "copy"
		preview, err := vmKind.Create(t.Context(), h.Store, resource.Request{DryRun: true}, previewed)
		h.must(err)
		if strings.Count(strings.Join(preview.Warnings, "\n"), "shares the TPM keys of VM db") != 1 {
			t.Errorf("the warnings are %q", preview.Warnings)
		}
		clone := h.create("copy", func(vm *atlasv1.VirtualMachine) { vm.Spec = vmSpec{Backup: "nightly"} }).Status
		sameSlots := clone.NICs[0].Index == 2 && clone.NICs[1].Index == 0
		if !resource.EqualJSON(clone.Hardware, db.Status.Hardware) || !sameSlots || clone.NICs[0].MAC == db.Status.NICs[0].MAC {
			t.Errorf("the clone has %+v and %+v", clone.Hardware, clone.NICs)
		}
		h.deleteDatabase()
		h.must(h.tryUpdate("copy", func(vm *atlas.VM) { vm.Spec.NICs[0].MAC = db.Status.NICs[0].MAC }))
		h.restoreVM("twin", restoreSpec{Backup: "nightly"}, `belongs to virtual machine "copy"`)
		h.delete("copy")
		h.gone("copy")

		h.replaceServer()
		h.addPool("lan")
		h.is(atlas.Backups.Kind, "nightly", "True")
		h.restoreVM("back", restoreSpec{Backup: "nightly"}, `network "lan" does not exist`)
		h.addLAN()
		h.hasDevices("db", want, 0)
	})
}

func TestCopiesKeepTheDiscThatTheyBoot(t *testing.T) {
	bootSector := strings.Repeat("\x90", 510) + "\x55\xaa"
	for name, tt := range map[string]struct {
		sector string
		order  []string
		discs  int
	}{
		"live":       {"data", nil, 1},
		"disc first": {bootSector, []string{"cdrom0", "disk"}, 1},
		"installed":  {bootSector, nil, 0},
	} {
		t.Run(name, func(t *testing.T) {
			withDatabase(t, func(t *testing.T, h *history) {
				addISO := func() {
					h.AddImage("live", atlastest.ISO, func(i *atlas.Image) {
						h.must(h.blobs.Put(t.Context(), "images/"+i.Status.Content.Files[atlasv1.FileRootFS].SHA256, strings.NewReader("live")))
					})
				}
				addISO()
				h.deleteDatabase()
				db := h.create("db", func(vm *atlasv1.VirtualMachine) {
					vm.Spec = vmSpec{CDROMs: []atlasv1.CDROM{{Image: "live"}}, Hardware: atlasv1.Hardware{BootOrder: tt.order}}
					vm.Spec.DiskMiB = 64
				})
				want := h.onHost(db).Desired.Devices
				h.Host(db.Status.Host).WriteDisk(db.Status.ID, metalv1.BootDiskName, 0, tt.sector)
				h.backUpVM()
				h.create("copy", func(vm *atlasv1.VirtualMachine) { vm.Spec = vmSpec{Backup: "nightly"} })
				h.hasDevices("copy", metalv1.Devices{Display: true, CDDrives: tt.discs, BootOrder: want.BootOrder}, tt.discs)
				if tt.sector != bootSector {
					h.change("db", func(vm *atlas.VM) { vm.Spec.CDROMs = nil })
					h.restoreVM("ejected", fromBackup, "no boot loader")
				}
				for _, vm := range []string{"db", "copy"} {
					h.delete(vm)
					h.gone(vm)
				}

				h.replaceServer()
				h.addPool("lan")
				h.is(atlas.Backups.Kind, "nightly", "True")
				h.must(h.tryRestore("back", fromBackup))
				restoredDiscs := 0
				if tt.sector != bootSector {
					restoredDiscs = 1
					h.is(atlas.Restores.Kind, "back", `image "live" does not exist`)
					addISO()
				}
				h.is(atlas.Restores.Kind, "back", "True")
				h.hasDevices("db", want, restoredDiscs)
			})
		})
	}
}
