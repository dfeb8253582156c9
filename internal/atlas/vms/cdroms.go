package vms

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/images"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

var cdromsPath = specPath.Child("cdroms")

const notISO = "is a disk, not an ISO; remove it from the drive, and use spec.image (--image) to boot a new VM from it"

// firstDisc returns the image in the first drive that has one, or "".
func firstDisc(s *atlasv1.VirtualMachineSpec) (image string) {
	for _, drive := range s.CDROMs {
		image = cmp.Or(image, drive.Image)
	}
	return image
}

// startsBlank reports whether vm was created without a source for its disk, even if its installer has been
// ejected since. An adopted VM may name no source only because that is unknown.
func startsBlank(vm *atlas.VM) bool {
	return vm.Spec.Image == "" && !isClone(&vm.Spec) && vm.Status.AdoptedAt.IsZero()
}

// blankOrigin returns a blank disk with the firmware that the VM's installer needs. A host could not detect that.
func blankOrigin(r store.Reader, vm *atlas.VM) (origin, error) {
	name, installer, err := findInstaller(r, vm.Spec.CDROMs)
	if err != nil {
		return origin{}, err
	}
	boot := atlasv1.Boot{Architecture: installer.Content.Architecture, Firmware: cmp.Or(installer.Content.Firmware, bios)}
	if boot.Architecture == "arm64" {
		boot.Firmware = uefi // there is no other
	}
	blank := origin{content: images.Blank(boot)}
	only := installer.Content.Hardware.Firmware
	switch firmware := completeHardware(vm, blank.content).Firmware; {
	case vm.Status.Host != "": // it has passed these checks, and its discs may have changed since
	case name == "":
		blank.wait = stalled(paceIdle, reasonImageUnsuitable, "%s: the disk is blank and no drive has a bootable disc; insert an installer", cdromsPath)
	case only != "" && only != firmware:
		blank.wait = stalled(paceIdle, reasonImageUnsuitable, "%s: the VM has the firmware %s, but image %q boots only with %s; change either",
			hardwarePath, firmware, name, only)
	}
	return blank, nil
}

// findInstaller returns the first disc that is not known to lack a boot loader. Its name is empty if there is none.
func findInstaller(r store.Reader, drives []atlasv1.CDROM) (name string, _ images.Source, _ error) {
	for _, drive := range drives {
		if drive.Image == "" {
			continue
		}
		disc, err := resolve(r, drive.Image)
		if err != nil {
			return "", disc, fmt.Errorf("get image %s: %w", drive.Image, err)
		}
		c := disc.Content
		onlyData := c.Format == atlasv1.FormatISO && c.Firmware == "" && c.Architecture != "arm64"
		if !onlyData {
			return drive.Image, disc, nil
		}
	}
	return "", images.Source{}, nil
}

// admitDiscs checks the images that a change inserts. One that is not ready yet is checked by findDisc.
func admitDiscs(r store.Reader, old, drives []atlasv1.CDROM) (errs field.ErrorList, _ error) {
	for i, drive := range drives[:min(len(drives), metalv1.MaxCDDrives)] {
		unchanged := i < len(old) && old[i] == drive
		if drive.Image == "" || unchanged {
			continue
		}
		path := cdromsPath.Index(i).Child("image")
		switch image, err := images.Resolve(r, drive.Image); {
		case errors.Is(err, store.ErrNotFound) && images.InCatalog(drive.Image):
			errs = append(errs, field.Invalid(path, drive.Image, notISO))
		case errors.Is(err, store.ErrNotFound):
			errs = append(errs, field.Invalid(path, resource.Truncate(drive.Image), `no such image; add the ISO with "freehold create image"`))
		case err != nil:
			return nil, fmt.Errorf("get image %s: %w", drive.Image, err)
		case image.Ready && image.Content.Format != atlasv1.FormatISO:
			errs = append(errs, field.Invalid(path, drive.Image, notISO))
		}
	}
	return errs, nil
}

// findDisc returns the file to put into a drive, which is zero to leave it empty. If the named image cannot
// be inserted, the drive keeps the disc that it has in onHost, and wait says why.
func findDisc(r store.Reader, drive int, name string, onHost []metalv1.InsertedCD) (_ atlasv1.File, wait verdict, _ error) {
	var present atlasv1.File
	if name == "" {
		return present, wait, nil
	}
	if i := slices.IndexFunc(onHost, func(cd metalv1.InsertedCD) bool { return cd.Drive == drive }); i >= 0 {
		present.SHA256 = onHost[i].SHA256
	}
	image, err := images.Resolve(r, name)
	file, occupied := image.Content.Files[atlasv1.FileRootFS], present.SHA256 != ""
	switch path := cdromsPath.Index(drive); {
	case errors.Is(err, store.ErrNotFound) && occupied:
		return present, wait, nil // the VM was adopted, and only its host has the disc
	case errors.Is(err, store.ErrNotFound):
		return present, stalled(paceFast, reasonImageNotReady, "%s: image %q does not exist; create it, or eject it", path, name), nil
	case err != nil:
		return present, wait, fmt.Errorf("get image %s: %w", name, err)
	case occupied && file.SHA256 == present.SHA256:
		return file, wait, nil
	case !image.Ready:
		return present, awaitImage(image), nil
	case image.Content.Format != atlasv1.FormatISO:
		return present, stalled(paceIdle, reasonImageUnsuitable, "%s: image %q %s", path, name, notISO), nil
	}
	return file, wait, nil
}
