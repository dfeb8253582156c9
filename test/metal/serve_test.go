//go:build integration

package metal

import (
	"bufio"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
)

// metald runs metald in the namespace and returns its combined output.
func (s *namespace) metald(t *testing.T, args ...string) (string, error) {
	t.Helper()
	var out lockedBuffer
	cmd := exec.CommandContext(t.Context(), binary(t, "metald"), args...)
	cmd.Stdout, cmd.Stderr = &out, &out
	if err := s.start(cmd); err != nil {
		t.Fatal(err)
	}
	err := cmd.Wait()
	return out.String(), err
}

// TestHostHowTo runs check and serve with the certificates and configuration from the how-to guide.
func TestHostHowTo(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := &host{t: t, region: r, prefix: letters(5)}
	h.namespace, h.address = r.newHostNamespace()
	var err error
	if h.base, err = os.MkdirTemp("", "serve"); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(h.base) })
	if err := os.Chmod(h.base, 0o711); err != nil {
		t.Fatal(err)
	}
	dir := filepath.Join(h.base, "pki")
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	page, err := os.ReadFile("../../docs/how-to/run-a-vm-host.md")
	if err != nil {
		t.Fatal(err)
	}
	block := func(kind, with string) string {
		t.Helper()
		for _, found := range regexp.MustCompile("(?ms)^```"+kind+"\n(.*?)^```$").FindAllStringSubmatch(string(page), -1) {
			if strings.Contains(found[1], with) {
				return found[1]
			}
		}
		t.Fatalf("the page has no %s with %s", kind, with)
		return ""
	}
	certify := exec.CommandContext(t.Context(), "sh", "-ec", strings.ReplaceAll(block("sh", "issue node"), "192.0.2.11", "127.0.0.1"))
	certify.Dir = dir
	if out, err := certify.CombinedOutput(); err != nil {
		t.Fatalf("certificates: %v\n%s", err, out)
	}
	file := filepath.Join(h.base, "metald.yaml")
	settings := strings.ReplaceAll(block("yaml", "tls-cert"), "/etc/freehold/pki", dir) + fmt.Sprintf(
		"allow-emulation: true\nbase-dir: %s\nname-prefix: %s\nlisten: 127.0.0.1:0\ncoordination-listen: 127.0.0.1:0\n", filepath.Join(h.base, "data"), h.prefix)
	if err := os.WriteFile(file, []byte(settings), 0o600); err != nil {
		t.Fatal(err)
	}

	output, err := h.metald(t, "check", "--config", file)
	if err != nil || regexp.MustCompile(`(?m)^fail `).MatchString(output) {
		t.Errorf("metald check: %v\n%s", err, output)
	}
	for _, name := range []string{
		"QEMU", "KVM", "UEFI", "qemu-img", "cgroups", "VM processes", "namespaces", "tap devices", "veth pairs", "nftables", "rate limits",
		"WireGuard", "uplink .*eth0", "IPv6", "forwarding", "memory", "disk", "CPUs", "base directory", "credentials +host-1, valid until ",
	} {
		if !regexp.MustCompile(`(?m)^(ok|warn) +` + name).MatchString(output) {
			t.Errorf("metald check does not report %s:\n%s", name, output)
		}
	}
	var exit *exec.ExitError
	if output, err := h.metald(t, "check", "--config", file, "--uplink", "wan7"); !errors.As(err, &exit) || !strings.Contains(output, "interface wan7 not found") {
		t.Errorf("metald check with a missing uplink: %v\n%s", err, output)
	}
	hasKVM := regexp.MustCompile(`(?m)^ok +KVM`).MatchString(output)
	if output, err := h.metald(t, "check", "--config", file, "--allow-emulation=false"); (err == nil) != hasKVM {
		t.Errorf("metald check without emulation: %v\n%s", err, output)
	}
	if output, err := h.metald(t, "serve", "--config", file, "--cpu-model", "Z80"); err == nil || !strings.Contains(output, "--cpu-model") {
		t.Errorf("metald serve with an unknown CPU model: %v\n%s", err, output)
	}
	if output, err := h.metald(t, "serve", "--config", file, "--tls-key", ""); err == nil || !strings.Contains(output, "--tls-key is required") {
		t.Errorf("metald serve without a key: %v\n%s", err, output)
	}

	nowhere := filepath.Join(h.base, "nowhere")
	if output, err := h.metald(t, "dev", "--data", nowhere, "--log-level", "loud"); err == nil || !strings.Contains(output, "--log-level") {
		t.Errorf("metald dev with a wrong setting: %v\n%s", err, output)
	}
	if _, err := os.Stat(nowhere); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("failed metald dev created its directory: %v", err)
	}

	cmd := exec.Command(binary(t, "metald"), "serve", "--config", file)
	var log lockedBuffer
	cmd.Stderr = &log
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := h.namespace.start(cmd); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = cmd.Process.Kill() }()
	line, _ := bufio.NewReader(out).ReadString('\n')
	ready := regexp.MustCompile(`^metald ready  atlas=(\S+)  coordination=\S+  base=`).FindStringSubmatch(line)
	if ready == nil {
		t.Fatalf("metald serve printed %q\n%s", line, log.String())
	}
	h.api = "https://" + ready[1]
	h.call(http.StatusOK, http.MethodGet, "/v1/vms", nil)
	if err := cmd.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	if err := cmd.Wait(); err != nil {
		t.Errorf("metald serve: %v\n%s", err, log.String())
	}
}
