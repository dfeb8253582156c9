package atlas

import (
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
)

func TestParsePort(t *testing.T) {
	for text, want := range map[string]atlasv1.LoadBalancerPort{
		"80":                     {Port: 80},
		"80:8080,check=/up":      {Port: 80, TargetPort: 8080, HealthCheck: atlasv1.HealthCheck{Path: "/up"}},
		"53/udp,check=8053/a,b/": {Port: 53, Protocol: "udp", HealthCheck: atlasv1.HealthCheck{Port: 8053, Path: "/a,b/"}},
		"80,443":                 {},
		"80/sctp":                {},
	} {
		if got, err := parsePort(text); got != want || (err != nil) != (want.Port == 0) {
			t.Errorf("%s: got %+v, %v", text, got, err)
		}
	}
}
