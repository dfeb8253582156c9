//go:build integration

package test

import (
	"context"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/publishers/publisherstest"
	"freehold.dev/freehold/internal/testkit/proctest"
)

var shellBlock = regexp.MustCompile("(?ms)^```sh\n(.*?)^```$")

// TestHowToPagesWork runs the sh blocks of the how-to pages, in order, against one sandbox.
func TestHowToPagesWork(t *testing.T) {
	t.Parallel()
	home := t.TempDir()
	env := []string{"HOME=" + home, "XDG_CONFIG_HOME=" + filepath.Join(home, ".config"), "FREEHOLD_ADMIN_PASSWORD=" + proctest.AdminPassword}
	server := start(t, env, "freehold", "dev", "--data", filepath.Join(home, "data"), "--listen", "127.0.0.1:0", "--machines", "5", "--machine-timing", "fast",
		"--image-mirror", string(publisherstest.Mirror(t)))
	if !strings.HasPrefix(server.ReadyLine(), "freehold ready") {
		t.Fatalf("dev is not ready: %q", server.ReadyLine())
	}
	path := filepath.Dir(proctest.Tool(t, "kubectl")) + ":" + proctest.BinDir(t) + ":" + os.Getenv("PATH")
	work := t.TempDir()
	env = append(env, "FREEHOLD_DATA="+filepath.Join(home, "data"), "NETWORK="+networkOfMachines(t, env))
	for _, page := range []string{
		"create-a-tenant-from-files", "use-the-kubeconfig", "rotate-a-tenants-credentials", "patch-machine-configurations",
		"upgrade-a-tenant", "restore-a-tenant", "approve-a-blocked-change", "scale-a-tenant", "register-machines",
		"add-talos-extensions", "import-a-cluster",
		"../tutorial/first-stream", "run-a-process", "store-and-forward", "roll-out-a-stream", "fail-over-a-stream", "give-a-stream-secrets", "enroll-a-node", "configure-a-fleet", "manage-resources",
		"manage-from-git",
		"run-one-pipeline-at-several-sites", "collect-a-log-file", "read-the-audit-log", "back-up-a-server",
	} {
		text, err := os.ReadFile("../docs/how-to/" + page + ".md")
		if err != nil {
			t.Fatal(err)
		}
		blocks := shellBlock.FindAllSubmatch(text, -1)
		if len(blocks) == 0 {
			t.Fatalf("%s has no commands", page)
		}
		for _, block := range blocks {
			script := string(block[1])
			ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
			cmd := exec.CommandContext(ctx, "bash", "-euo", "pipefail", "-c", script)
			cmd.Dir = work
			cmd.Env = append(os.Environ(), append(env, "PATH="+path, "FREEHOLD_SERVER=", "FREEHOLD_TOKEN=", "FREEHOLD_CONTEXT=", "KUBECONFIG=")...)
			out, err := cmd.CombinedOutput()
			cancel()
			t.Logf("%s:\n%s\n%s", page, script, out)
			if err != nil {
				t.Fatalf("%s: %v", page, err)
			}
		}
	}
}

// networkOfMachines returns a CIDR that contains one of the sandbox's machines.
func networkOfMachines(t *testing.T, env []string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), proctest.Binary(t, "freehold"), "get", "machines", "-o", "jsonpath={.items[0].spec.managementAddress}")
	cmd.Env = append(os.Environ(), env...)
	out, err := cmd.Output()
	if err != nil {
		t.Fatal(err)
	}
	host, _, _ := strings.Cut(strings.TrimSpace(string(out)), ":")
	address, err := netip.ParseAddr(host)
	if err != nil {
		t.Fatal(err)
	}
	return netip.PrefixFrom(address, 29).Masked().String()
}
