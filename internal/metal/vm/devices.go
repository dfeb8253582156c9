package vm

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/image"
)

// SetDevices replaces the devices, which take effect at the next start, and the discs, which need no restart.
func (m *Manager) SetDevices(ctx context.Context, id string, update metalv1.DeviceUpdate) (*Record, error) {
	return m.update(ctx, id, func(_ store.Tx, r *Record) error {
		errs := validateDevices(update.Devices, r.Spec.Image)
		errs = append(errs, validateCDs(update.CDs, update.Devices.CDDrives)...)
		if update.Devices.SecureBoot != r.Spec.Devices.SecureBoot {
			errs = append(errs, field.Forbidden(field.NewPath("devices", "secure_boot"), "cannot be changed"))
		}
		r.Spec.Devices = canonicalDevices(update.Devices)
		r.Spec.CDs = canonicalCDs(update.CDs)
		if update.Image != nil {
			r.Spec.Image = image.RefreshURLs(r.Spec.Image, *update.Image)
		}
		return invalid(errs)
	})
}

// DevicesOf returns the devices of the VM's current or incoming process, or else those of its next one.
func DevicesOf(r *Record) metalv1.Devices { return devicesOf(r, r.Status.Checkpoint.Process != nil) }

// HasDevices reports whether devices are equivalent to those that [DevicesOf] returns.
func HasDevices(r *Record, devices metalv1.Devices) bool {
	return equalJSON(DevicesOf(r), canonicalDevices(devices))
}

func devicesOf(r *Record, hasProcess bool) metalv1.Devices {
	hw := r.Status.Checkpoint.Hardware
	if hw != nil && (hasProcess || r.Spec.Hold() == HoldIncoming) {
		return hw.Devices
	}
	return r.Spec.Devices
}

// BootOrder returns the devices to boot from.
func BootOrder(d metalv1.Devices) []metalv1.BootDevice {
	if len(d.BootOrder) > 0 {
		return d.BootOrder
	}
	return bootDevices(d.CDDrives)
}

// CDBootDevice returns the name of a CD drive in a boot order.
func CDBootDevice(drive int) metalv1.BootDevice {
	return metalv1.BootDevice(fmt.Sprintf("cdrom%d", drive))
}

func bootDevices(cdDrives int) []metalv1.BootDevice {
	devices := []metalv1.BootDevice{metalv1.BootFromDisk}
	for drive := range min(cdDrives, metalv1.MaxCDDrives) {
		devices = append(devices, CDBootDevice(drive))
	}
	return devices
}

// CDImage returns the image under which the host stores a disc. Clients cannot use its ref, which has a colon.
func CDImage(cd metalv1.CD) metalv1.ImageSpec {
	return metalv1.ImageSpec{Ref: "cd:" + cd.Source.SHA256, Boot: metalv1.BootDisk, RootFS: &cd.Source}
}

// Images returns the VM's base image if it [Desired.NeedsImage], followed by those of its discs.
func (d Desired) Images() (images []metalv1.ImageSpec) {
	if d.NeedsImage() {
		images = append(images, d.Image)
	}
	for _, cd := range d.CDs {
		images = append(images, CDImage(cd))
	}
	return images
}

// ImageRefs returns the refs of [Desired.Images].
func (d Desired) ImageRefs() (refs []string) {
	for _, spec := range d.Images() {
		refs = append(refs, spec.Ref)
	}
	return refs
}

// InsertedCDs returns the discs without their URLs.
func (d Desired) InsertedCDs() (cds []metalv1.InsertedCD) {
	for _, cd := range d.CDs {
		cds = append(cds, metalv1.InsertedCD{Drive: cd.Drive, SHA256: cd.Source.SHA256})
	}
	return cds
}

// CDDigest identifies the desired content of the CD drives.
func (d Desired) CDDigest() string { return digest(d.InsertedCDs()) }

// AwaitsCDs reports whether the VM's process may have other discs than the desired ones.
func AwaitsCDs(r *Record) bool {
	cp := r.Status.Checkpoint
	return cp.Process != nil && DevicesOf(r).CDDrives > 0 && cp.CDDigest != r.Spec.CDDigest()
}

// refreshCDs returns cds with the URLs of the same discs in renewed.
func refreshCDs(cds, renewed []metalv1.CD) []metalv1.CD {
	cds = slices.Clone(cds)
	for i := range cds {
		for _, other := range renewed {
			if other.Source.SHA256 == cds[i].Source.SHA256 {
				cds[i].Source = other.Source
			}
		}
	}
	return cds
}

func canonicalDevices(d metalv1.Devices) metalv1.Devices {
	if d.DiskBus == metalv1.DiskVirtio {
		d.DiskBus = ""
	}
	if d.RoutedNIC == metalv1.NICVirtio {
		d.RoutedNIC = ""
	}
	if len(d.BootOrder) == 0 {
		d.BootOrder = nil
	}
	d.BridgedNICs = slices.SortedFunc(slices.Values(d.BridgedNICs), func(a, b metalv1.BridgedNIC) int { return cmp.Compare(a.Index, b.Index) })
	for i, nic := range d.BridgedNICs {
		if nic.Model == metalv1.NICVirtio {
			d.BridgedNICs[i].Model = ""
		}
	}
	return d
}

func canonicalCDs(cds []metalv1.CD) []metalv1.CD {
	cds = slices.SortedFunc(slices.Values(cds), func(a, b metalv1.CD) int { return cmp.Compare(a.Drive, b.Drive) })
	for i, cd := range cds {
		cds[i].Source.SHA256 = strings.ToLower(cd.Source.SHA256)
	}
	return cds
}

func validateDevices(d metalv1.Devices, base metalv1.ImageSpec) field.ErrorList {
	at := field.NewPath("devices")
	errs := slices.Concat(
		validateOption(at.Child("disk_bus"), d.DiskBus, metalv1.DiskVirtio, metalv1.DiskSATA),
		validateOption(at.Child("routed_nic"), d.RoutedNIC, metalv1.NICVirtio, metalv1.NICE1000, metalv1.NICNone),
		validateBridgedNICs(at.Child("bridged_nics"), d.BridgedNICs),
		ValidateRange(at.Child("cd_drives"), int64(d.CDDrives), 0, metalv1.MaxCDDrives),
		validateBootOrder(at.Child("boot_order"), d.BootOrder, bootDevices(d.CDDrives)))
	bootsKernel := base.Boot == metalv1.BootKernel
	if bootsKernel && d.DiskBus == metalv1.DiskSATA {
		errs = append(errs, field.Forbidden(at.Child("disk_bus"), "must be virtio if the image boots a kernel directly"))
	}
	if bootsKernel && len(d.BootOrder) > 0 {
		errs = append(errs, field.Forbidden(at.Child("boot_order"), "must be empty if the image boots a kernel directly"))
	}
	if d.SecureBoot && (bootsKernel || base.Firmware == metalv1.FirmwareBIOS) {
		errs = append(errs, field.Forbidden(at.Child("secure_boot"), "requires an image that boots with UEFI firmware"))
	}
	return errs
}

// validateOption checks that value is empty or one of the supported ones.
func validateOption[T ~string](at *field.Path, value T, supported ...T) field.ErrorList {
	if value == "" || slices.Contains(supported, value) {
		return nil
	}
	return field.ErrorList{field.NotSupported(at, value, supported)}
}

func validateBootOrder(at *field.Path, order, available []metalv1.BootDevice) field.ErrorList {
	for i, device := range order {
		if !slices.Contains(available, device) {
			return field.ErrorList{field.NotSupported(at.Index(i), device, available)}
		}
		if slices.Contains(order[:i], device) {
			return field.ErrorList{field.Duplicate(at.Index(i), device)}
		}
	}
	return nil
}

var bridgePattern = regexp.MustCompile(`^[A-Za-z0-9_][A-Za-z0-9_.-]{0,14}$`)

func validateBridgedNICs(at *field.Path, nics []metalv1.BridgedNIC) (errs field.ErrorList) {
	const maxVLAN = 4094
	if len(nics) > metalv1.MaxBridgedNICs {
		return field.ErrorList{field.TooMany(at, len(nics), metalv1.MaxBridgedNICs)}
	}
	for i, nic := range nics {
		at := at.Index(i)
		errs = slices.Concat(errs,
			ValidateRange(at.Child("index"), int64(nic.Index), 0, metalv1.MaxBridgedNICs-1),
			ValidateRange(at.Child("vlan"), int64(nic.VLAN), 0, maxVLAN),
			validateMAC(at.Child("mac"), nic.MAC),
			validateOption(at.Child("model"), nic.Model, metalv1.NICVirtio, metalv1.NICE1000))
		if !bridgePattern.MatchString(nic.Bridge) {
			errs = append(errs, field.Invalid(at.Child("bridge"), nic.Bridge, "must be an interface name of at most 15 characters, such as br0"))
		}
		for _, earlier := range nics[:i] {
			if earlier.Index == nic.Index {
				errs = append(errs, field.Duplicate(at.Child("index"), nic.Index))
			}
			if earlier.MAC == nic.MAC {
				errs = append(errs, field.Duplicate(at.Child("mac"), nic.MAC))
			}
		}
	}
	return errs
}

func validateCDs(cds []metalv1.CD, drives int) (errs field.ErrorList) {
	if len(cds) > metalv1.MaxCDDrives {
		return field.ErrorList{field.TooMany(field.NewPath("cds"), len(cds), metalv1.MaxCDDrives)}
	}
	for i, cd := range cds {
		at := field.NewPath("cds").Index(i)
		if cd.Drive < 0 || cd.Drive >= drives {
			errs = append(errs, field.Invalid(at.Child("drive"), cd.Drive, "must be at least 0 and less than devices.cd_drives"))
		}
		if slices.ContainsFunc(cds[:i], func(earlier metalv1.CD) bool { return earlier.Drive == cd.Drive }) {
			errs = append(errs, field.Duplicate(at.Child("drive"), cd.Drive))
		}
		errs = append(errs, image.ValidateSource(&cd.Source, at.Child("source"))...)
	}
	return errs
}
