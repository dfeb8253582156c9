package cloud

import (
	"strings"
	"testing"
)

func TestIdentityMatches(t *testing.T) {
	const placeholder = "03000200-0400-0500-0006-000700080009"
	for _, tt := range []struct {
		name, recorded, observed string
		want                     bool
	}{
		{"same", "u1 m:1", "U1 M:1", true},
		{"never observed", "", "u1 m:1", true},
		{"another machine", "u1 m:1", "u2 m:2", false},
		{"reused UUID", "u1 m:1", "u1 m:2", false},
		{"reused MAC address", "u1 m:1", "u2 m:1", false},
		{"placeholder UUID, same interface", placeholder + " m:1", "u1 m:1", true},
		{"placeholder UUID, another interface", placeholder + " m:1", placeholder + " m:2", false},
		{"shared management interface", "m:1 m:bmc", "m:2 m:bmc", false},
		{"interface added", "u1 m:1", "u1 m:1 m:2", true},
		{"interface removed", "u1 m:1 m:2", "u1 m:2", true},
		{"interfaces not reported", "u1 m:1", "u1", false},
		{"only the UUID recorded", "u1", "u1 m:1", true},
		{"only the UUID recorded, none reported", "u1", "m:1", false},
	} {
		recorded, observed := ParseIdentity(strings.Fields(tt.recorded)), ParseIdentity(strings.Fields(tt.observed))
		if got := recorded.Matches(observed); got != tt.want {
			t.Errorf("%s: (%s).Matches(%s) = %t, want %t", tt.name, recorded, observed, got, tt.want)
		}
	}
}
