package talos

import (
	"slices"
	"strings"

	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/constants"
)

// volumePassphrase is not a secret. The data is encrypted with a random key in the volume's LUKS
// header, which a reset overwrites. Talos would store any passphrase for STATE on the disk in plain
// text, and its alternative, the firmware UUID, can be missing or change with a repair.
const volumePassphrase = "erased-with-the-luks-header"

var systemVolumes = []string{constants.StatePartitionLabel, constants.EphemeralPartitionLabel}

// encryptedVolumes returns the system volumes that cfg encrypts.
func encryptedVolumes(cfg config.Provider) []string {
	return slices.DeleteFunc(slices.Clone(systemVolumes), func(name string) bool {
		volume, _ := cfg.Volumes().ByName(name)
		return volume.Encryption() == nil && cfg.Machine().SystemDiskEncryption().Get(name) == nil
	})
}

// encryptionPatches encrypts the system volumes that are not in skip. It uses the v1alpha1 field,
// which every supported version accepts.
func encryptionPatches(skip []string) []string {
	volumes := object{}
	for _, name := range systemVolumes {
		if !slices.Contains(skip, name) {
			volumes[strings.ToLower(name)] = luks2()
		}
	}
	if len(volumes) == 0 {
		return nil
	}
	return []string{patchOf(object{"machine": object{"systemDiskEncryption": volumes}})}
}

func luks2() object {
	return object{"provider": "luks2", "keys": []object{{"slot": 0, "static": object{"passphrase": volumePassphrase}}}}
}
