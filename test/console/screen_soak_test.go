//go:build integration && soak

//soak:part hardware

package console

import "testing"

// TestInstallOnOtherHardware adds UEFI, SATA, a second disc, a migration and a restore to TestInstallFromISO.
func TestInstallOnOtherHardware(t *testing.T) {
	t.Setenv("SOAK", "1")
	runBrowser(t, "screen.spec.js")
}
