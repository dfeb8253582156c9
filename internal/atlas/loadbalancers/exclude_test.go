package loadbalancers

import (
	"net/netip"
	"slices"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
)

func TestSelectorExcludesVMsByName(t *testing.T) {
	set := map[string]string{"app": "web"}
	vm := &atlas.VM{Name: "b", Labels: set}
	vm.Status.MeshIPv4 = netip.MustParseAddr("10.0.0.1")
	for _, excluded := range [][]string{nil, {"a"}, {"b"}, {"a", "b"}} {
		lb := &atlas.LoadBalancer{Spec: atlasv1.LoadBalancerSpec{Selector: SelectorExcluding(set, excluded)}}
		if got := ExcludedBy(lb.Spec.Selector); !slices.Equal(got, excluded) {
			t.Errorf("%s excludes %v", lb.Spec.Selector, got)
		}
		selected := len(selectBackends(lb, []*atlas.VM{vm})) > 0
		if selected == slices.Contains(excluded, vm.Name) {
			t.Errorf("%s selects b: %v", lb.Spec.Selector, selected)
		}
	}
}
