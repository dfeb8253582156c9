package talos

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/constants"
	"go.yaml.in/yaml/v4"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
)

// ephemeralSize leaves the rest of the system disk to local volumes. It is not a percentage, because
// Talos applies that to the free space, so the partition would shrink with each etcd restore.
const ephemeralSize = "40GiB"

// localVolumePatches returns the patches that create the user volume of the local-path plugin. Unlike
// EPHEMERAL, a user volume survives an etcd restore and is visible to the kubelet, which subPath needs.
func localVolumePatches(csi cloudv1.CSI) []string {
	if csi.Type != cloud.CSILocalPath {
		return nil
	}
	selector := object{"match": cmp.Or(csi.DiskSelector, "system_disk")}
	patches := []string{patchOf(object{
		"apiVersion": "v1alpha1", "kind": "UserVolumeConfig", "name": cloudv1.LocalVolume,
		"provisioning": object{"diskSelector": selector, "minSize": "1GiB", "grow": true},
	})}
	if csi.DiskSelector != "" {
		return patches
	}
	return append(patches, patchOf(object{
		"apiVersion": "v1alpha1", "kind": "VolumeConfig", "name": constants.EphemeralPartitionLabel,
		"provisioning": object{"maxSize": ephemeralSize},
	}))
}

// localVolumeEncryption returns the patch that encrypts the user volume, if cfg has it unencrypted. The
// patch repeats the whole document, because merging clears a selector or a size that it omits.
func localVolumeEncryption(cfg config.Provider) ([]string, error) {
	for _, volume := range cfg.UserVolumeConfigs() {
		if volume.Name() != cloudv1.LocalVolume || volume.Encryption() != nil {
			continue
		}
		document, err := yaml.Marshal(volume)
		if err != nil {
			return nil, fmt.Errorf("encode user volume %s: %w", volume.Name(), err)
		}
		return []string{string(document) + "encryption: " + patchOf(luks2())}, nil
	}
	return nil, nil
}

// LocalPathOf returns the storage plugin whose user volume cfg has, or the zero value.
func LocalPathOf(cfg config.Provider) (csi cloudv1.CSI) {
	for _, volume := range cfg.UserVolumeConfigs() {
		if volume.Name() != cloudv1.LocalVolume {
			continue
		}
		csi.Type = cloud.CSILocalPath
		if selector, ok := volume.Provisioning().DiskSelector().Get(); ok && selector.String() != "system_disk" {
			csi.DiskSelector = selector.String()
		}
	}
	return csi
}

// minSystemDisk returns the size in bytes that the system disk needs for the user volume of the
// local-path plugin, or zero if cfg does not put that there.
func minSystemDisk(cfg config.Provider) uint64 {
	const otherPartitions = 4 << 30 // the boot partitions, STATE and the smallest user volume
	ephemeral, _ := cfg.Volumes().ByName(constants.EphemeralPartitionLabel)
	provisioning := ephemeral.Provisioning()
	onSystemDisk := LocalPathOf(cfg) == cloudv1.CSI{Type: cloud.CSILocalPath}
	if !onSystemDisk || provisioning.DiskSelector().IsPresent() || provisioning.MaxSizeNegative() {
		return 0
	}
	return provisioning.MaxSize().ValueOrZero() + otherPartitions
}

// localVolumeProblem returns why the install disk has no room for local volumes, or "". If path is
// empty, Talos may choose any of disks.
func (p InstallPolicy) localVolumeProblem(path string, disks []cloudv1.BlockDevice) string {
	fits := func(d cloudv1.BlockDevice) bool {
		chosen := path == "" || d.Name == path || slices.Contains(d.Links, path)
		return (chosen || d.SystemDisk) && uint64(d.Size) >= p.minSystemDisk
	}
	if p.minSystemDisk == 0 || slices.ContainsFunc(disks, fits) {
		return ""
	}
	return fmt.Sprintf("the local-path plugin needs a system disk of %d GiB, so use a larger one, set spec.plugins.csi.diskSelector, "+
		"or patch a lower maxSize for the EPHEMERAL volume", p.minSystemDisk>>30)
}
