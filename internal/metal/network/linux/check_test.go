//go:build integration

package linux

import (
	"net"
	"testing"
)

func TestCheck(t *testing.T) {
	before, err := net.Interfaces()
	if err != nil {
		t.Fatal(err)
	}
	found := map[string]string{}
	for _, f := range Check(t.Context(), "") {
		t.Logf("%s: %s: %s", f.Name, f.Verdict, f.Detail)
		found[f.Name] = f.Verdict
	}
	// The other tests in this package require these features.
	for name, worst := range map[string]string{"namespaces": OK, "tap devices": OK, "veth pairs": OK, "nftables": OK, "rate limits": OK, "WireGuard": Warn, "IPv6": Warn} {
		if v := found[name]; v != OK && v != worst {
			t.Errorf("%s: %q", name, v)
		}
	}
	if after, err := net.Interfaces(); err != nil || len(after) != len(before) {
		t.Errorf("got %d interfaces, want %d: %v", len(after), len(before), err)
	}
	for _, f := range Check(t.Context(), "nosuch0") {
		if f.Name == "uplink" && f.Verdict != Fail {
			t.Error("missing uplink was not reported")
		}
	}
}
