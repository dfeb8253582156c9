package networks

import (
	"fmt"
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestNetwork(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r, kind := atlastest.NewRegion(t), Definition()
		r.Run(Controller{Store: r.Store}.Add)
		lan := resource.Request{Name: "lan"}
		expect := func(err error, text string) {
			t.Helper()
			if !strings.Contains(fmt.Sprint(err), text) {
				t.Fatalf("got %v, want %s", err, text)
			}
		}
		create := func(bridge string, vlan int) error {
			in := &atlasv1.Network{Metadata: meta.Metadata{Name: "lan"}, Spec: atlasv1.NetworkSpec{Bridge: bridge, VLAN: vlan}}
			_, err := kind.Create(t.Context(), r.Store, lan, in)
			return err
		}
		expect(create("../br0", 0), "spec.bridge")
		expect(create("br0", 4095), "spec.vlan")
		expect(create("br0", 7), "<nil>")

		host := r.AddHost("h1", atlastest.Capacity(1024))
		for want, bridge := range map[string]atlasv1.Bridge{
			"has no bridge br0":     {Name: "br1"},
			"does not filter VLANs": {Name: "br0", Up: true},
			"is down":               {Name: "br0", VLANFiltering: true},
			"[h1] True":             {Name: "br0", Up: true, VLANFiltering: true},
		} {
			host.SetFeatures(atlasv1.HostFeatures{Bridges: []atlasv1.Bridge{bridge}})
			wait.Until(t, want, func() (string, bool) {
				s := atlastest.Get(r, atlas.Networks, "lan").Status
				ready := atlas.ReadyCondition(s.Readiness)
				got := fmt.Sprintln(s.Hosts, ready.Status, ready.Message)
				return got, strings.Contains(got, want)
			})
		}

		err := atlastest.TryUpdate(r, kind, lan, func(n *atlasv1.Network) { n.Spec.VLAN = 0 })
		expect(err, "cannot be changed")
		r.AddVM("pc", "", func(vm *atlas.VM) {
			vm.Status.ReleasingNICs = []atlasv1.NICStatus{{Network: "lan", MAC: "02:00:00:00:00:01"}}
		})
		_, err = kind.Delete(t.Context(), r.Store, lan)
		expect(err, `"pc"; a guest keeps a removed interface`)
		r.AddVM("nas", "", func(vm *atlas.VM) { vm.Spec.NICs = []atlasv1.NIC{{Network: "lan"}, {Network: "lan"}} })
		_, err = kind.Delete(t.Context(), r.Store, lan)
		expect(err, `used by virtual machine "nas"`)
	})
}
