package talos

import (
	"cmp"
	"fmt"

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
