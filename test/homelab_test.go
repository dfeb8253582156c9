//go:build integration

package test

import (
	"context"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/proctest"
)

// TestHomelabPageWorks runs the sh blocks of the page, with loopback addresses in place of its own.
func TestHomelabPageWorks(t *testing.T) {
	t.Parallel()
	home := t.TempDir()
	env := []string{"HOME=" + home, "XDG_CONFIG_HOME=" + filepath.Join(home, ".config"), "FREEHOLD_ADMIN_PASSWORD=" + proctest.AdminPassword}
	start(t, env, "freehold", "dev", "--data", filepath.Join(home, "data"), "--listen", "127.0.0.1:0", "--machines", "3", "--machine-timing", "fast")
	env = append(env, "PATH="+proctest.BinDir(t)+string(os.PathListSeparator)+os.Getenv("PATH"), "FREEHOLD_SERVER=", "FREEHOLD_TOKEN=", "FREEHOLD_CONTEXT=")
	shell := func(script string) string {
		t.Helper()
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
		defer cancel()
		cmd := exec.CommandContext(ctx, "bash", "-euo", "pipefail", "-c", script)
		cmd.Dir, cmd.Env = home, append(os.Environ(), env...)
		out, err := cmd.CombinedOutput()
		t.Logf("%s\n%s", script, out)
		if err != nil {
			t.Fatal(err)
		}
		return string(out)
	}
	free, err := talosim.FreeAddresses(1)
	if err != nil {
		t.Fatal(err)
	}
	network := strings.TrimSuffix(netip.PrefixFrom(free[0], 24).Masked().Addr().String(), "0")
	var pairs []string
	for i, address := range strings.Fields(shell("freehold get machines -o 'jsonpath={.items[*].spec.managementAddress}'")) {
		pairs = append(pairs, "192.168.1.10"+string(rune('1'+i)), strings.TrimSuffix(address, ":50000"))
	}
	addresses := strings.NewReplacer(append(pairs, "192.168.1.", network)...)
	text, err := os.ReadFile("../docs/how-to/build-a-homelab.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, block := range shellBlock.FindAllStringSubmatch(string(text), -1) {
		shell(addresses.Replace(block[1]))
	}
	for query, want := range map[string]string{
		"tenant homelab -o 'jsonpath={.status.controlPlaneEndpoint} {.status.apiReady}'":  "https://" + network + "10:6443 true",
		"machine ash -o 'jsonpath={.spec.managementAddress} {.status.install.encrypted}'": network + "11:50000 true",
		"machine oak -o 'jsonpath={.spec.managementAddress} {.status.schematic.id}'":      network + "14:50000 613e1592",
	} {
		if got := shell("freehold get " + query); !strings.HasPrefix(got, want) {
			t.Errorf("%s: got %q, want %q", query, got, want)
		}
	}
}
