// Package dnsmasq runs the DHCP server of a LAN in tests.
package dnsmasq

import (
	"os/exec"
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
)

// Command returns a command that serves DHCP on device, and the path of its lease file. Each range is a value
// of --dhcp-range. Start it only in a network namespace that has no uplink.
func Command(t testing.TB, device string, ranges ...string) (cmd *exec.Cmd, leases string) {
	t.Helper()
	leases = filepath.Join(t.TempDir(), "leases")
	args := []string{"--no-daemon", "--conf-file=/dev/null", "--port=0", "--no-ping", "--interface=" + device, "--dhcp-leasefile=" + leases}
	for _, r := range ranges {
		args = append(args, "--dhcp-range="+r)
	}
	return exec.CommandContext(t.Context(), proctest.Tool(t, "dnsmasq"), args...), leases
}
