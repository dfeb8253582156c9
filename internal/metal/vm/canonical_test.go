package vm_test

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/vm"
)

// Fingerprints are stored. If the encoding of a spec changed, a repeated create request would
// conflict with the VM that it created before an upgrade.
func TestFingerprintIsStable(t *testing.T) {
	const encoded = `{"cpu_millicores":1000,"memory_mib":128,"disk_mib":256,` +
		`"image":{"ref":"a","architecture":"amd64","boot":"disk","rootfs":{"url":"https://example.com/a","sha256":"ab"},` +
		`"kernel":null,"initrd":null,"cmdline":"","cache_image":false},` +
		`"hostname":"a","ssh_keys":[],"user_data":"","metadata":{},` +
		`"network":{"egress":"uplink","public_ipv4":"","mesh_ipv4":"","mesh_ipv6":"","private_mbps":0,"public_mbps":0,` +
		`"firewall":{"enabled":false,"ingress":[{"protocol":"any","ports":"","prefixes":["::/0"]}],"egress":[]}},` +
		`"power":"running"}`
	var spec metalv1.VMSpec
	if err := json.Unmarshal([]byte(encoded), &spec); err != nil {
		t.Fatal(err)
	}
	if got, want := vm.Fingerprint(spec), fmt.Sprintf("%x", sha256.Sum256([]byte(encoded))); got != want {
		t.Errorf("fingerprint = %s, want %s", got, want)
	}
}

func TestDefaultHostnameIsValid(t *testing.T) {
	longest := strings.Repeat("a", 63)
	for id, want := range map[string]string{"web-1": "web-1", longest: longest, longest + "b": longest, "-a-": "a", "--": "vm"} {
		if got := vm.Canonical(metalv1.VMSpec{}, id).Hostname; got != want {
			t.Errorf("default hostname of %q = %q, want %q", id, got, want)
		}
	}
}
