package cli

import (
	"strings"
	"testing"

	"freehold.dev/freehold/internal/atlas/atlastest"
)

func TestRotateRegionCA(t *testing.T) {
	// Simulated hosts never renew their credentials.
	withHosts(t, func(t *testing.T, s *shell, r *atlastest.Region) {
		before := s.okLine("rotate region-ca --status")
		has(t, s.okLine("rotate region-ca"), "Rotating the regional CA")
		has(t, s.fails("rotate", "region-ca", "--skip-offline", "--wait", "--timeout", "1m"), "the server continues it")
		has(t, s.okLine("rotate region-ca --status"), "Step 1 of 3", "h1", "awaited")
		has(t, s.okLine("status"), "rotating: Trusting, waiting for 2 host(s)")
		s.refuses(map[string]string{"rotate region-ca --status --wait": "status"})

		r.Host("h1").SetDown(true)
		r.Host("h2").SetDown(true)
		has(t, s.okLine("rotate region-ca --wait"), "Continuing the rotation", "The regional CA is now sha256:")
		after := s.okLine("rotate region-ca --status")
		has(t, after, "Complete", "skipped")
		if fingerprint, _, _ := strings.Cut(before, "\n"); strings.Contains(after, strings.Fields(fingerprint)[1]) {
			t.Errorf("the CA is unchanged:\n%s", after)
		}
		has(t, s.okLine("audit"), "rotate-region-ca")
	})
}
