package hosts

import (
	"fmt"
	"testing"
	"time"

	"freehold.dev/freehold/internal/atlas"
)

func (f *fixture) wantZones(host, want string) {
	f.t.Helper()
	var zones [][]string
	for _, zone := range f.Host(host).LastSync().NameZones {
		var names []string
		for _, n := range zone.Names {
			names = append(names, n.Name)
		}
		zones = append(zones, names)
	}
	if got := fmt.Sprint(zones); got != want {
		f.t.Fatalf("zones of %s = %s, want %s", host, got, want)
	}
}

func TestNamesFollowVMs(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.addHosts("h1", "h2", "h3")
		f.addVM("a1", "h1", "a", "10.64.0.2")
		f.addVM("b1", "h3", "b", "10.64.16.2")
		f.start()
		a2 := f.addVM("a2", "h2", "a", "10.64.0.3")
		pass(coalesceDelay)
		f.wantZones("h1", "[[a1 a2]]")
		f.wantZones("h3", "[[b1]]")

		f.editVM("a2", func(vm *atlas.VM) { atlas.Reserve(vm, "h3", vm.Spec.Resources) })
		pass(time.Millisecond)
		f.wantZones("h3", "[[a1 a2] [b1]]")
		f.editVM("a2", func(vm *atlas.VM) { vm.Status.Host = "h3" })
		pass(coalesceDelay)
		f.wantZones("h2", "[[a1 a2]]")

		f.Host("h2").Forget(a2.Status.ID)
		f.removeVM("a2")
		pass(coalesceDelay)
		f.wantZones("h1", "[[a1]]")
		f.wantZones("h3", "[[b1]]")
	})
}

func TestVMsThatTheDatabaseLacksKeepTheirNames(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.addHosts("h1", "h2")
		f.addVM("a1", "h1", "a", "10.64.0.2")
		a2 := f.addVM("a2", "h2", "a", "10.64.0.3")
		f.addVM("b1", "h2", "b", "10.64.16.2")
		stop := f.start()
		stop()
		f.removeVM("a2")
		f.removeVM("b1")
		f.start()
		pass(3 * pollInterval)
		f.wantZones("h1", "[[a1 a2]]")
		f.wantZones("h2", "[[a1 a2] [b1]]")

		f.Host("h2").Forget(a2.Status.ID)
		pass(3 * pollInterval)
		f.wantZones("h1", "[[a1]]")
		f.wantZones("h2", "[[a1] [b1]]")
	})
}
