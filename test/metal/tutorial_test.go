//go:build integration

package metal

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/proctest"
)

var shellBlock = regexp.MustCompile("(?ms)^```sh\n(.*?)^```$")

func TestHostAPIGuide(t *testing.T) {
	t.Parallel()
	runGuide(t, "how-to/use-the-host-api.md")
}

func TestMigrationGuide(t *testing.T) {
	t.Parallel()
	runGuide(t, "how-to/migrate-a-vm.md")
}

// runGuide runs a page's commands in order. They must list a running VM.
func runGuide(t *testing.T, name string) {
	t.Helper()
	root, err := filepath.Abs("../..")
	if err != nil {
		t.Fatal(err)
	}
	page, err := os.ReadFile(filepath.Join(root, "docs", name))
	if err != nil {
		t.Fatal(err)
	}
	var script strings.Builder
	script.WriteString("set -e\nset -m\n")
	for _, block := range shellBlock.FindAllStringSubmatch(string(page), -1) {
		script.WriteString(block[1])
	}
	script.WriteString("echo tutorial is done\n")
	dir, err := os.MkdirTemp("", "tutorial")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		// Kill any processes that a failed script left behind.
		lines, _ := filepath.Glob("/proc/[0-9]*/cmdline")
		for _, path := range lines {
			if line, _ := os.ReadFile(path); bytes.Contains(line, []byte(dir)) {
				if pid, err := strconv.Atoi(strings.Split(path, "/")[2]); err == nil {
					_ = syscall.Kill(pid, syscall.SIGKILL)
				}
			}
		}
		_ = os.RemoveAll(dir)
	})
	if err := os.Chmod(dir, 0o711); err != nil {
		t.Fatal(err)
	}
	// Use the prebuilt binaries and guest, and a private directory instead of /tmp.
	text := strings.ReplaceAll(script.String(), "make build guest\n", "")
	text = strings.ReplaceAll(text, "/tmp/", dir+"/")
	text = strings.ReplaceAll(text, "bin/metald ", proctest.Binary(t, "metald")+" ")
	text = strings.ReplaceAll(text, "build/guest/", proctest.Tool(t, "guest")+"/")
	r := newRegion(t)
	host, _ := r.newHostNamespace()
	cmd := exec.CommandContext(t.Context(), "timeout", "-k", "10", "240", "bash", "-c", text)
	var out testkit.Buffer
	cmd.Stdout, cmd.Stderr = &out, &out
	if err := host.in(cmd.Start); err != nil {
		t.Fatal(err)
	}
	if err := cmd.Wait(); err != nil || !strings.Contains(out.String(), "tutorial is done") {
		log, _ := os.ReadFile(filepath.Join(dir, "metal.log"))
		t.Fatalf("%v\n%s\n%s", err, out.String(), proctest.Tail(string(log), 5000))
	}
	if !strings.Contains(out.String(), "running   ready") {
		t.Errorf("the list is not as the tutorial shows it:\n%s", out.String())
	}
}
