package cloud

import (
	"slices"
	"strings"
)

// placeholderUUIDs are values that firmware reports when the vendor has not set a UUID.
var placeholderUUIDs = []string{
	"00000000-0000-0000-0000-000000000000",
	"ffffffff-ffff-ffff-ffff-ffffffffffff",
	"03000200-0400-0500-0006-000700080009",
	"00020003-0004-0005-0006-000700080009",
}

// Identity identifies a machine's hardware independently of its addresses.
type Identity struct {
	// UUID is the lowercase firmware UUID, or "" if the firmware has none.
	UUID string
	// MACs are the permanent addresses of the physical network interfaces, in lowercase.
	MACs []string
}

// Identity returns the identifiers in h, without placeholders.
func (h Hardware) Identity() Identity {
	return ParseIdentity(append([]string{h.UUID}, h.MACAddresses...))
}

// ParseIdentity is the inverse of [Identity.Strings]. It converts the identifiers to lowercase and
// drops placeholder UUIDs.
func ParseIdentity(ids []string) (id Identity) {
	for _, s := range ids {
		s = strings.ToLower(s)
		switch {
		case strings.Contains(s, ":"):
			id.MACs = append(id.MACs, s)
		case !slices.Contains(placeholderUUIDs, s):
			id.UUID = s
		}
	}
	return id
}

// Strings returns the UUID, if there is one, followed by the MAC addresses.
func (id Identity) Strings() []string {
	if id.UUID == "" {
		return id.MACs
	}
	return append([]string{id.UUID}, id.MACs...)
}

func (id Identity) String() string {
	if id.IsZero() {
		return "no identifiers"
	}
	return strings.Join(id.Strings(), " ")
}

// IsZero reports whether id has no identifiers.
func (id Identity) IsZero() bool { return id.UUID == "" && len(id.MACs) == 0 }

// Matches reports whether observed is the hardware that id was recorded from. A zero id matches
// everything.
//
// An equal UUID is not enough if MAC addresses are known, because vendors and cloned VMs reuse
// UUIDs. One shared MAC address is not enough either, because some management controllers have the
// same one in every server. Network interfaces may be added or removed, but not both at once.
func (id Identity) Matches(observed Identity) bool {
	switch {
	case len(id.MACs) == 0:
		return id.UUID == "" || id.UUID == observed.UUID
	case len(observed.MACs) == 0:
		return false
	case id.UUID != "" && observed.UUID != "" && id.UUID != observed.UUID:
		return false
	}
	return isSubset(id.MACs, observed.MACs) || isSubset(observed.MACs, id.MACs)
}

func isSubset(a, b []string) bool {
	return !slices.ContainsFunc(a, func(s string) bool { return !slices.Contains(b, s) })
}
