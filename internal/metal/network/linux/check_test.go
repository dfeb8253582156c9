//go:build integration

package linux

import (
	"net"
	"testing"
)

func TestCheckTriesAndLeavesNothing(t *testing.T) {
	before, err := net.Interfaces()
	if err != nil {
		t.Fatal(err)
	}
	found := map[string]string{}
	for _, f := range Check(t.Context(), "") {
		t.Logf("%s: %s: %s", f.Name, f.Verdict, f.Detail)
		found[f.Name] = f.Verdict
	}
	// What the tests of this package need is here.
	for name, worst := range map[string]string{"namespaces": Good, "tap devices": Good, "device pairs": Good, "nftables": Good, "rate limits": Good, "WireGuard": Less, "IPv6": Less} {
		if v := found[name]; v != Good && v != worst {
			t.Errorf("%s: %q", name, v)
		}
	}
	if after, err := net.Interfaces(); err != nil || len(after) != len(before) {
		t.Errorf("%d interfaces, were %d: %v", len(after), len(before), err)
	}
	for _, f := range Check(t.Context(), "nosuch0") {
		if f.Name == "uplink" && f.Verdict != Bad {
			t.Error("an uplink that is not there is not missed")
		}
	}
}
