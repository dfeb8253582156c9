package vms

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// devicePlan is the hardware that a VM's host should have now.
type devicePlan struct {
	// devices is in the form that hosts report.
	devices metalv1.Devices
	// discs has an entry for each drive. That of an empty one is zero.
	discs []atlasv1.File
	// wait is why the plan lacks a disc or an interface of the spec, or zero.
	wait verdict
}

// planDevices keeps those parts of onHost whose replacement is not available. onHost is zero for a new VM.
func planDevices(r store.Reader, vm *atlas.VM, onHost *metalv1.Desired) (*devicePlan, error) {
	h := atlas.HardwareOf(vm)
	p := &devicePlan{devices: metalv1.Devices{
		DiskBus: metalv1.DiskBus(omitVirtio(h.DiskBus)), RoutedNIC: metalv1.NICModel(omitVirtio(h.NICModel)),
		CDDrives: len(vm.Spec.CDROMs), Display: h.Display == atlasv1.DisplayVGA, SecureBoot: h.SecureBoot, TPM: h.TPM,
	}}
	if !atlas.IsRouted(vm) {
		p.devices.RoutedNIC = metalv1.NICNone
	}
	for _, device := range h.BootOrder {
		p.devices.BootOrder = append(p.devices.BootOrder, metalv1.BootDevice(device))
	}
	for i, drive := range vm.Spec.CDROMs {
		disc, wait, err := findDisc(r, i, drive.Image, onHost.CDs)
		if err != nil {
			return nil, err
		}
		p.discs = append(p.discs, disc)
		p.wait = cmp.Or(p.wait, wait)
	}
	for i, nic := range vm.Status.NICs {
		network, err := atlas.Lookup(r, atlas.Networks, nic.Network)
		if err != nil {
			return nil, fmt.Errorf("get network %s: %w", nic.Network, err)
		}
		if network == nil {
			p.devices.BridgedNICs = onHost.Devices.BridgedNICs
			p.wait = stalled(paceFast, reasonNetworkMissing, "%s", atlas.MissingNetwork(nic.Network))
			return p, nil
		}
		p.devices.BridgedNICs = append(p.devices.BridgedNICs, metalv1.BridgedNIC{
			Index: nic.Index, Bridge: network.Spec.Bridge, VLAN: network.Spec.VLAN, MAC: nic.MAC,
			Model: metalv1.NICModel(omitVirtio(cmp.Or(vm.Spec.NICs[i].Model, h.NICModel))),
		})
	}
	slices.SortFunc(p.devices.BridgedNICs, func(a, b metalv1.BridgedNIC) int { return cmp.Compare(a.Index, b.Index) })
	return p, nil
}

func omitVirtio(model string) string {
	if model == virtio {
		return ""
	}
	return model
}

func (p *devicePlan) inserted() (cds []metalv1.InsertedCD) {
	for drive, disc := range p.discs {
		if disc.SHA256 != "" {
			cds = append(cds, metalv1.InsertedCD{Drive: drive, SHA256: disc.SHA256})
		}
	}
	return cds
}

// acceptedIn reports whether d has the devices and discs of p.
func (p *devicePlan) acceptedIn(d *metalv1.Desired) bool {
	return resource.EqualJSON(p.devices, d.Devices) && slices.Equal(p.inserted(), d.CDs)
}

func (r *run) loadDevices(ctx context.Context, onHost *metalv1.Desired) (p *devicePlan, err error) {
	err = r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		p, err = planDevices(view, r.vm, onHost)
		return err
	})
	return p, err
}

// signedDiscs returns the discs of p with URLs for the VM's host.
func (r *run) signedDiscs(p *devicePlan) (cds []metalv1.CD) {
	for _, cd := range p.inserted() {
		content := atlasv1.Content{Files: map[string]atlasv1.File{atlasv1.FileRootFS: p.discs[cd.Drive]}}
		cds = append(cds, metalv1.CD{Drive: cd.Drive, Source: *r.cfg.ImageSpec(content, r.host).RootFS})
	}
	return cds
}

// refreshURLs sends the URLs of the discs and the image again if a download is failing. They may have been
// signed for the host's former key, for the host that the VM has come from, or with a former root key.
func (r *run) refreshURLs(ctx context.Context, seen *metalv1.VM, p *devicePlan) error {
	failing := seen.Observed.Error != nil && seen.Observed.Phase == metalv1.PhaseImage
	if !failing || !p.acceptedIn(&seen.Desired) {
		return nil
	}
	update := metalv1.DeviceUpdate{Devices: p.devices, CDs: r.signedDiscs(p)}
	err := r.cfg.Store.View(ctx, func(view store.Reader) error {
		source, err := originOf(view, r.vm)
		if err == nil && source.wait.reason == "" {
			update.Image = new(r.cfg.ImageSpec(source.content, r.host))
		}
		return err
	})
	if err != nil {
		return fmt.Errorf("look up the VM's image: %w", err)
	}
	_, err = fromHost(r.client.SetDevices(ctx, r.id, update))
	return err
}

// observeDevices copies the guest's addresses to the status of vm. A VM that this database has not placed
// takes its default hardware from its host.
func observeDevices(vm *atlas.VM, seen *metalv1.VM) {
	s := &vm.Status
	if !isComplete(s.Hardware) {
		s.Hardware = atlas.WithDefaults(vm.Spec.Hardware, hardwareOnHost(&seen.Desired))
	}
	for i, nic := range s.NICs {
		s.NICs[i].Addresses = guestAddresses(&seen.Observed, nic.MAC)
	}
}

// changesDevices reports whether vm has other devices than old, apart from discs.
func changesDevices(old, vm *atlas.VM) bool {
	type nic struct{ network, model, mac string }
	nicsOf := func(vm *atlas.VM) map[int]nic {
		byIndex := map[int]nic{}
		for i, n := range vm.Status.NICs {
			byIndex[n.Index] = nic{n.Network, cmp.Or(vm.Spec.NICs[i].Model, vm.Status.Hardware.NICModel), n.MAC}
		}
		return byIndex
	}
	sameHardware := resource.EqualJSON(atlas.HardwareOf(old), atlas.HardwareOf(vm))
	return !sameHardware || len(old.Spec.CDROMs) != len(vm.Spec.CDROMs) || !maps.Equal(nicsOf(old), nicsOf(vm))
}
