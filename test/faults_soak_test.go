//go:build integration && soak

//soak:part server-faults

package test

import (
	"testing"
)

// TestChaos has several users change tenants at random while machines fail, lose power, disks
// and addresses, and the server is killed. Afterward every tenant must match its spec, no etcd may
// have lost quorum or data, every change must be audited, and nothing may leak.
// FREEHOLD_CHAOS="12 40 40" sets the number of tenants, changes per user, and kills.
func TestChaos(t *testing.T) {
	t.Parallel()
	testChaos(t, 3, 6, 4)
}

// TestRandomServerKills kills the server repeatedly while it creates, scales and deletes tenants.
// Machines and OpenTofu supervisors keep running, as in a real crash.
func TestRandomServerKills(t *testing.T) {
	t.Parallel()
	testRandomKills(t, 2)
}

// The server is killed during a bulk change. Every accepted change must converge, each restart must
// run once, and the agents must not flood the server when it returns.
func TestFleetSurvivesServerKill(t *testing.T) {
	t.Parallel()
	testFleetServerKill(t, 60)
}
