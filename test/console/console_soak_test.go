//go:build integration && soak

//soak:part console

package console

import "testing"

// TestWholeConsole runs the browser tests of the pages, including those that are tagged @soak.
func TestWholeConsole(t *testing.T) {
	t.Setenv("SOAK", "1")
	for _, file := range []string{"general.spec.js", "editing.spec.js", "forms.spec.js", "sso.spec.js", "region.spec.js", "failover.spec.js"} {
		t.Run(file, func(t *testing.T) { runBrowser(t, file) })
	}
}
