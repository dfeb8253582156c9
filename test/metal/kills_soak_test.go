//go:build integration && soak

//soak:part metal-kills

package metal

import (
	"testing"
)

func TestRandomKillsLong(t *testing.T) { runSoak(t, 100, 5) }

// TestRandomKills repeatedly kills metald while VMs are created, updated and deleted, and compares
// the host and its guests with a model.
//
// Set SOAK_SEED to repeat the requests and delays of an earlier run.
func TestRandomKills(t *testing.T) { runSoak(t, 4, 2) }
