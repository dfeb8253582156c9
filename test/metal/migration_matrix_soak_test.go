//go:build integration && soak

//soak:part migration-matrix

package metal

import (
	"slices"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
)

// Subtests are named MODE/STEP/FAULT.
func TestMigrationFaults(t *testing.T) {
	faults := []fault{killSource, killDestination, cutLink}
	ending := []string{"destroy", "halt", "restore", "remove", "unlock"}
	for mode, steps := range map[metalv1.MigrationMode][]string{
		cold: {"lock", "snapshot", "copy", "stop", "final-copy", "install", "launch", "start", "ready"},
		live: {"lock", "snapshot", "copy", "install", "launch", "live", "sending", "sent", "start", "release", "ready"},
	} {
		t.Run(string(mode), func(t *testing.T) {
			t.Parallel()
			c := newChaos(t)
			for _, f := range faults {
				for _, step := range slices.Concat(steps, ending) {
					c.run(t, step+"/"+f.name, func() { c.interrupt(mode, step, f) })
				}
				// These steps need a destination without the image.
				for _, step := range []string{"image", "import"} {
					t.Run(step+"/"+f.name, func(t *testing.T) { newChaos(t).interrupt(mode, step, f) })
				}
			}
			c.checkDisk()
		})
	}
}
