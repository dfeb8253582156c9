package snapshots

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/labels"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/store"
)

// annotationSSHKeys identifies the SSH keys on the disk of a snapshot. It is absent if they are unknown.
const annotationSSHKeys = "freehold.dev/ssh-keys-digest"

// recordKeys notes which SSH keys the snapshot s has, unless they may have been changing while it was taken.
// before is the stored VM and seen is the host's, both as they were read before s was taken.
func recordKeys(r store.Reader, s *atlas.Snapshot, before *atlas.VM, seen *metalv1.VM) error {
	after, err := atlas.Lookup(r, atlas.VMs, before.Name)
	if err != nil {
		return fmt.Errorf("get VM %s: %w", before.Name, err)
	}
	wasSettled := slices.Equal(seen.Desired.SSHKeys, before.Spec.SSHKeys) && !seen.Observed.SSHKeysPending
	if wasSettled && after != nil && after.Generation == before.Generation {
		s.Annotations = labels.Merge(s.Annotations, labels.Set{annotationSSHKeys: keysDigest(before.Spec.SSHKeys)})
	}
	return nil
}

// hasKeys reports whether the disk of s is known to have been given exactly these SSH keys.
func hasKeys(s *atlas.Snapshot, keys []string) bool {
	return s.Annotations[annotationSSHKeys] == keysDigest(keys)
}

func keysDigest(keys []string) string {
	sum := sha256.Sum256([]byte(strings.Join(keys, "\n")))
	return hex.EncodeToString(sum[:16])
}
