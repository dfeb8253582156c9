//go:build integration && soak

//soak:part check

package atlas

import (
	"encoding/json"
	"net"
	"net/http"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/cli/check"
)

// checkHosts runs "freehold check hosts", compares the results that want names as "HOST CHECK" with
// the start of "RESULT: DETAIL", and checks the exit status and that nothing remains.
func (s sandbox) checkHosts(want map[string]string, args ...string) {
	s.Helper()
	cmd := s.command("freehold", append([]string{"check", "hosts", "--image", "debian", "-o", "json"}, args...)...)
	cmd.Stderr = s.Output()
	out, err := cmd.Output()
	var report struct{ Items []check.Result }
	if decodeErr := json.Unmarshal(out, &report); decodeErr != nil {
		s.Fatalf("freehold check hosts: %v; decode %q: %v", err, out, decodeErr)
	}
	got := map[string]string{}
	failed := false
	for _, r := range report.Items {
		got[r.Host+" "+r.Check] = string(r.Outcome) + ": " + r.Detail
		failed = failed || r.Outcome == check.Failed
	}
	for name, prefix := range want {
		if !strings.HasPrefix(got[name], prefix) {
			s.Errorf("%s: %s; want %s", name, got[name], prefix)
		}
	}
	if failed != (err != nil) {
		s.Errorf("a check failed: %t, but the command returned %v", failed, err)
	}
	if left := s.freehold("get vms,vm-backups,vm-restores,migrations -o name"); strings.Contains(left, "check-") {
		s.Errorf("the command left:\n%s", left)
	}
	s.converged()
}

func TestCheckHosts(t *testing.T) {
	s := startSandbox(t)
	s.createDebianImage()
	gateway := strings.Fields(s.ip("-n %s route show default", s.namespace("h1")))[2]
	listener, err := net.Listen("tcp", gateway+":0")
	s.must(err)
	web := &http.Server{Handler: http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})}
	go web.Serve(listener)
	defer web.Close()
	url := "http://" + listener.Addr().String()

	s.run("working hosts", func(s sandbox) {
		kvm := "failed: the guest is emulated"
		if strings.Contains(s.freehold("get host h1 -o jsonpath={.status.versions.accelerator}"), "kvm") {
			kvm = "passed"
		}
		want := map[string]string{
			"h1 migration": "passed: moved to h2 with its data and without a reboot; an open connection stalled",
			"h2 migration": "passed: moved to h1 with its data and without a reboot; an open connection stalled",
		}
		for _, host := range hosts {
			want[host+" kvm"] = kvm
			for _, name := range []string{"boot", "network", "dns", "outbound", "address", "backup"} {
				want[host+" "+name] = "passed"
			}
		}
		s.checkHosts(want, "--outbound", url)
	})
	s.run("a switch drops full-size frames", func(s sandbox) {
		s.ip("link set fhdev%s mtu 1400", s.prefix("h2"))
		s.must(web.Close())
		s.checkHosts(map[string]string{
			"h1 network":  "failed: MTU black hole: packets of 13",
			"h2 network":  "failed: MTU black hole: packets of 13",
			"h1 dns":      "passed",
			"h1 outbound": "failed",
		}, "--outbound", url, "--skip", "kvm,address,backup,migration")
	})
	s.run("a single host", func(s sandbox) {
		s.checkHosts(map[string]string{
			"h1 network": "skipped", "h1 dns": "passed", "h1 address": "passed: this machine reaches", "h1 migration": "skipped",
		}, "h1", "--skip", "kvm,backup")
	})
}
