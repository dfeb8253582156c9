package guest

import (
	"encoding/json"
	"fmt"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/vm"
)

func TestReportedAddressesAreSanitized(t *testing.T) {
	reply := `[{"hardware-address": "0A", "ip-addresses": [{"ip-address": "2001:db8::1%<b>"}, {"ip-address": "fe80::1"},
		{"ip-address": "169.254.0.1"}, {"ip-address": "127.0.0.1"}, {"ip-address": "text"}, {"ip-address": "10.0.0.2"}]},
		{"hardware-address": "0a", "ip-addresses": [{"ip-address": "::ffff:10.0.0.2"}, {"ip-address": "10.0.0.1"}]}`
	for i := range 100 {
		reply += fmt.Sprintf(`, {"hardware-address": "0b", "ip-addresses": [{"ip-address": "10.1.0.%d"}]}`, i)
	}
	var reported []reportedInterface
	if err := json.Unmarshal([]byte(reply+"]"), &reported); err != nil {
		t.Fatal(err)
	}
	if got := fmt.Sprint(addressesOf("0a", reported)); got != "[10.0.0.1 10.0.0.2 2001:db8::1]" {
		t.Errorf("addresses = %s", got)
	}
	if got := len(addressesOf("0b", reported)); got != maxAddresses {
		t.Errorf("got %d addresses, want %d", got, maxAddresses)
	}
}

func TestBootWaitsOnlyForTheFirstInterface(t *testing.T) {
	d := vm.GuestData{BridgedNICs: []metalv1.BridgedNIC{{Index: 1}, {Index: 4}}}
	if got := networkConfigOf(d).Ethernets; len(got) != 3 || got["eth0"].Optional || !got["lan1"].Optional {
		t.Errorf("with a routed interface: %+v", got)
	}
	d.NoRoutedNIC = true
	if got := networkConfigOf(d).Ethernets; len(got) != 2 || got["lan1"].Optional || !got["lan4"].Optional {
		t.Errorf("without a routed interface: %+v", got)
	}
}
