package atlastest

import (
	"net/netip"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
)

// Features returns those of a host with all firmware, swtpm and the given bridges. A new host has no bridges.
func Features(bridges ...string) atlasv1.HostFeatures {
	features := atlasv1.HostFeatures{UEFI: true, SecureBoot: true, TPM: true}
	for _, name := range bridges {
		features.Bridges = append(features.Bridges, atlasv1.Bridge{Name: name, Up: true, VLANFiltering: true})
	}
	return features
}

// SetFeatures changes what the host reports and, if it is stored, its status.
func (h *Host) SetFeatures(features atlasv1.HostFeatures) {
	unlock := h.lock()
	h.features = features
	unlock()
	if Get(h.region, atlas.Hosts, h.Name) != nil {
		Edit(h.region, atlas.Hosts, h.Name, func(host *atlas.Host) { host.Status.Features = features })
	}
}

func (h *Host) reportedFeatures() metalv1.HostFeatures {
	features := metalv1.HostFeatures{UEFI: h.features.UEFI, SecureBoot: h.features.SecureBoot, TPM: h.features.TPM}
	for _, bridge := range h.features.Bridges {
		features.Bridges = append(features.Bridges, metalv1.Bridge(bridge))
	}
	return features
}

// SetGuestAddresses sets what a guest reports for a bridged interface until it stops. The VM must exist.
func (h *Host) SetGuestAddresses(id, mac string, addresses ...netip.Addr) {
	defer h.lock()()
	o := &h.vms[id].observed
	o.Interfaces = slices.DeleteFunc(slices.Clone(o.Interfaces), func(i metalv1.GuestInterface) bool { return i.MAC == mac })
	o.Interfaces = append(o.Interfaces, metalv1.GuestInterface{MAC: mac, Addresses: addresses})
}

// SetBootFailure sets why a guest has failed to boot, until it stops. The VM must exist.
func (h *Host) SetBootFailure(id, failure string) {
	defer h.lock()()
	h.vms[id].observed.BootFailure = failure
}

// FailDownload is like [Host.FailVM] for a VM whose image or disc cannot be downloaded.
func (h *Host) FailDownload(id string) {
	defer h.lock()()
	h.vms[id].fault = faultf(metalv1.CodeUnavailable, "download: 403 Forbidden")
	h.vms[id].observed.Phase = metalv1.PhaseImage
}

// AddNetwork stores a bridged network.
func (r *Region) AddNetwork(name, bridge string) {
	r.t.Helper()
	create(r, atlas.Networks, &atlas.Network{Name: name, Spec: atlasv1.NetworkSpec{Bridge: bridge}}, nil)
}

// ISO is an edit for [Region.AddImage].
func ISO(image *atlas.Image) {
	image.Status.Content.Format = atlasv1.FormatISO
	image.Status.Content.Firmware = string(metalv1.FirmwareBIOS)
}

func insertedCDs(cds []metalv1.CD) (inserted []metalv1.InsertedCD) {
	for _, cd := range cds {
		inserted = append(inserted, metalv1.InsertedCD{Drive: cd.Drive, SHA256: cd.Source.SHA256})
	}
	return inserted
}

func setDevices(_ *machine, spec *metalv1.VMSpec, in metalv1.DeviceUpdate) *metalv1.Fault {
	if in.Devices.SecureBoot != spec.Devices.SecureBoot {
		return faultf(metalv1.CodeInvalidRequest, "invalid request: devices.secure_boot: cannot be changed")
	}
	spec.Devices = in.Devices
	spec.CDs = append([]metalv1.CD(nil), in.CDs...)
	if in.Image != nil && in.Image.Ref == spec.Image.Ref {
		spec.Image.RootFS, spec.Image.Kernel, spec.Image.Initrd = in.Image.RootFS, in.Image.Kernel, in.Image.Initrd
	}
	return nil
}
