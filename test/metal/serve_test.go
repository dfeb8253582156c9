//go:build integration

package metal

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
)

// metald runs metald in the namespace and returns its combined output.
func (s *namespace) metald(t *testing.T, args ...string) (string, error) {
	t.Helper()
	p := s.newOwner(t).Start(t, proctest.Command(t, "metald", args...))
	err := p.Wait()
	return p.Output(), err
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
	proctest.Run(t, certify)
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
		"QEMU", "KVM", "disk I/O", "network I/O", "UEFI", "Secure Boot", "TPM",
		"qemu-img", "qemu-nbd", "cgroups", "VM processes", "namespaces", "tap devices", "veth pairs", "nftables", "rate limits",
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

	metald := h.newOwner(t).Start(t, proctest.Command(t, "metald", "serve", "--config", file))
	line := metald.ReadyLine()
	ready := regexp.MustCompile(`^metald ready  atlas=(\S+)  coordination=\S+  base=`).FindStringSubmatch(line)
	if ready == nil {
		t.Fatalf("metald serve printed %q", line)
	}
	h.api = "https://" + ready[1]
	h.call(http.StatusOK, http.MethodGet, "/v1/vms", nil)
	if code := metald.Terminate(); code != 0 {
		t.Errorf("exit code %d after SIGTERM, want 0", code)
	}
}
