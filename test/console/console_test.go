//go:build integration

// Package console runs the checks of the web console, which are written in JavaScript and are in
// internal/web.
package console

import (
	"os/exec"
	"testing"
)

func run(t *testing.T, name string, args ...string) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), name, args...)
	cmd.Dir = "../../internal/web"
	cmd.Stdout, cmd.Stderr = t.Output(), t.Output()
	if err := cmd.Run(); err != nil {
		t.Fatalf("%s: %v", cmd, err)
	}
}

// runBrowser runs a file of Playwright tests in a network namespace without an uplink. IPv6 is off
// there, because Chromium aborts its requests when a new interface gets its link-local address.
func runBrowser(t *testing.T, file string) {
	t.Helper()
	const setup = "ip link set lo up && sysctl -eqw net.ipv6.conf.default.disable_ipv6=1"
	// Playwright empties its output directory, which would delete the screenshots of another file's failures.
	const playwright = `node_modules/.bin/playwright test --output "../../build/console/results/$0" "$0"`
	run(t, "unshare", "--net", "sh", "-c", setup+" && exec "+playwright, file)
}

func TestConsoleSources(t *testing.T) { run(t, "npm", "run", "--silent", "check") }

func TestConsoleMatchesAPI(t *testing.T) { run(t, "npm", "run", "--silent", "typecheck") }

func TestConsoleInBrowser(t *testing.T) { runBrowser(t, "general.spec.js") }

func TestConsoleEditing(t *testing.T) { runBrowser(t, "editing.spec.js") }

func TestConsoleForms(t *testing.T) { runBrowser(t, "forms.spec.js") }

func TestSingleSignOn(t *testing.T) { runBrowser(t, "sso.spec.js") }

func TestSingleSignOnWithGlewlwyd(t *testing.T) { runBrowser(t, "glewlwyd.spec.js") }

func TestConsoleWithRegion(t *testing.T) { runBrowser(t, "region.spec.js") }

func TestInstallFromISO(t *testing.T) { runBrowser(t, "screen.spec.js") }
