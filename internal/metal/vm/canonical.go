package vm

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
)

// Canonical returns s with defaults applied and with empty rather than nil collections, so that
// equivalent specs have the same encoding.
func Canonical(s metalv1.VMSpec, id string) metalv1.VMSpec {
	if s.Hostname == "" {
		// Unlike an ID, a DNS label has at most 63 characters and no hyphen at either end.
		s.Hostname = cmp.Or(strings.Trim(id[:min(len(id), 63)], "-"), "vm")
	}
	s.Power = cmp.Or(s.Power, metalv1.PowerRunning)
	s.Image = image.Canonical(s.Image)
	s.SSHKeys = canonicalKeys(s.SSHKeys)
	if s.Metadata == nil {
		s.Metadata = map[string]string{}
	}
	s.Volumes = canonicalVolumes(s.Volumes)
	s.Devices = canonicalDevices(s.Devices)
	s.CDs = canonicalCDs(s.CDs)
	s.Network = canonicalNetwork(s.Network)
	return s
}

// canonicalKeys removes the white space around each key, such as the newline of a .pub file.
func canonicalKeys(keys []string) []string {
	keys = cloneNonNil(keys)
	for i, key := range keys {
		keys[i] = strings.TrimSpace(key)
	}
	return keys
}

func canonicalNetwork(n metalv1.NetworkSpec) metalv1.NetworkSpec {
	n.Egress = cmp.Or(n.Egress, metalv1.EgressUplink)
	for _, rules := range []*[]metalv1.FirewallRule{&n.Firewall.Ingress, &n.Firewall.Egress} {
		*rules = cloneNonNil(*rules)
		for i := range *rules {
			(*rules)[i].Prefixes = cloneNonNil((*rules)[i].Prefixes)
		}
	}
	return n
}

// cloneNonNil returns a non-nil copy of list.
func cloneNonNil[E any](list []E) []E { return append(make([]E, 0, len(list)), list...) }

// Fingerprint returns a digest that identifies a create request. It ignores URL query strings,
// which change when a signed URL is renewed.
func Fingerprint(s metalv1.VMSpec) string {
	s.Image = image.WithoutQueries(s.Image)
	s.CDs = slices.Clone(s.CDs)
	for i, cd := range s.CDs {
		s.CDs[i].Source = *image.WithoutQueries(CDImage(cd)).RootFS
	}
	return digest(s)
}

func digest(v any) string {
	data, err := json.Marshal(v)
	if err != nil {
		panic(fmt.Sprintf("digest of %T: %v", v, err)) // plain data, always encodable
	}
	sum := sha256.Sum256(data)
	return hex.EncodeToString(sum[:])
}

// MAC derives a VM's MAC address, within QEMU's range, from its ID.
func MAC(id string) string {
	sum := sha256.Sum256([]byte(id))
	return fmt.Sprintf("52:54:00:%02x:%02x:%02x", sum[0], sum[1], sum[2])
}

// equalJSON reports whether a and b have the same stored form.
func equalJSON(a, b any) bool { return digest(a) == digest(b) }
