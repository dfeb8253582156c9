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
)

var shellBlock = regexp.MustCompile("(?ms)^```sh\n(.*?)^```$")

// The tutorial's commands, in their order, do what it says.
func TestFirstVMTutorial(t *testing.T) {
	t.Parallel()
	root, err := filepath.Abs("../..")
	if err != nil {
		t.Fatal(err)
	}
	page, err := os.ReadFile(filepath.Join(root, "docs", "tutorial", "first-vm.md"))
	if err != nil {
		t.Fatal(err)
	}
	var script strings.Builder
	script.WriteString("set -e\nset -m\n")
	for _, block := range shellBlock.FindAllStringSubmatch(string(page), -1) {
		script.WriteString(block[1])
	}
	script.WriteString("echo tutorial is done\n")
	folder, err := os.MkdirTemp("", "tutorial")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		// A script that was cut off leaves what it has started.
		lines, _ := filepath.Glob("/proc/[0-9]*/cmdline")
		for _, path := range lines {
			if line, _ := os.ReadFile(path); bytes.Contains(line, []byte(folder)) {
				if pid, err := strconv.Atoi(strings.Split(path, "/")[2]); err == nil {
					_ = syscall.Kill(pid, syscall.SIGKILL)
				}
			}
		}
		_ = os.RemoveAll(folder)
	})
	if err := os.Chmod(folder, 0o711); err != nil {
		t.Fatal(err)
	}
	// The programs and the guest are built already, and /tmp is the reader's own.
	text := strings.ReplaceAll(script.String(), "make build guest\n", "")
	text = strings.ReplaceAll(text, "/tmp/", folder+"/")
	text = strings.ReplaceAll(text, "bin/metald ", binary(t, "metald")+" ")
	text = strings.ReplaceAll(text, "build/guest/", guestFolder(t)+"/")
	r := newRegion(t)
	host, _ := r.newHostSpace()
	cmd := exec.CommandContext(t.Context(), "timeout", "-k", "10", "240", "bash", "-c", text)
	var out lockedBuffer
	cmd.Stdout, cmd.Stderr = &out, &out
	if err := host.start(cmd); err != nil {
		t.Fatal(err)
	}
	if err := cmd.Wait(); err != nil || !strings.Contains(out.String(), "tutorial is done") {
		log, _ := os.ReadFile(filepath.Join(folder, "metal.log"))
		t.Fatalf("%v\n%s\n%s", err, out.String(), tail(string(log), 5000))
	}
	if !strings.Contains(out.String(), "running   ready") {
		t.Errorf("the list is not as the tutorial shows it:\n%s", out.String())
	}
}
