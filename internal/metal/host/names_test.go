package host

import (
	"net/netip"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
)

func TestNamesSurviveARestart(t *testing.T) {
	s := openStore(t)
	address := netip.MustParseAddr("10.64.0.2")
	service := newService(t, s, &fakeHost{}, nil)
	sync := func(name string) error {
		_, err := service.Sync(t.Context(), SyncRequest{NameZones: []metalv1.NameZone{{Names: []metalv1.VMName{{Name: name, Address: address}}}}})
		return err
	}
	if err := sync("web"); err != nil {
		t.Fatal(err)
	}
	if err := sync("example.com"); err == nil || !strings.Contains(err.Error(), "name_zones[0].names[0].name") {
		t.Errorf("a name with a domain: %v", err)
	}
	restarted := newService(t, s, &fakeHost{}, nil)
	if err := restarted.LoadNames(t.Context()); err != nil {
		t.Fatal(err)
	}
	for _, service := range []*Service{service, restarted} {
		if got := service.ZoneOf(address).Names[address]; got != "web" {
			t.Errorf("name = %q", got)
		}
	}
}
