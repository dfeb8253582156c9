package placement_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/placement"
	"freehold.dev/freehold/internal/kernel/store"
)

var size = atlasv1.Resources{CPUMillicores: 1000, MemoryMiB: 1024, DiskMiB: 10240}

func newHosts(n int) (hosts []placement.Host) {
	for i := range n {
		hosts = append(hosts, placement.Host{Name: fmt.Sprintf("h%d", i), Architecture: "amd64", Capacity: atlastest.Capacity(4096)})
	}
	return hosts
}

func TestChoose(t *testing.T) {
	type (
		request = placement.Request
		host    = placement.Host
		group   = map[string]placement.Members
	)
	for _, tt := range []struct {
		name string
		edit func(vm *request, h0, h1 *host)
		want string // a host, or the obstacles
	}{
		{"name breaks a tie", func(*request, *host, *host) {}, "h0"},
		{"lowest CPU share", func(_ *request, h0, _ *host) { h0.Allocated.CPUMillicores = 1 }, "h1"},
		{"share includes the VM", func(_ *request, _, h1 *host) { h1.Capacity.CPUMillicores *= 2 }, "h1"},
		{"most free memory", func(_ *request, h0, _ *host) { h0.Allocated.MemoryMiB = 1 }, "h1"},
		{"CPU is no limit", func(vm *request, _, _ *host) { vm.CPUMillicores = 32000 }, "h0"},
		{"exact fit", func(vm *request, _, _ *host) { vm.MemoryMiB, vm.DiskMiB = 4096, 1<<20 }, "h0"},
		{"group ranks before CPU", func(vm *request, _, h1 *host) {
			vm.Group, h1.Allocated.CPUMillicores = group{"h0": {Count: 2}, "h1": {Count: 1}}, 7000
		}, "h1"},
		{"member's anti-affinity", func(vm *request, _, _ *host) {
			vm.Group = group{"h0": {Count: 1, Exclusive: true}, "h1": {Count: 2}}
		}, "h1"},
		{"selector", func(vm *request, _, h1 *host) {
			h1.Labels = labels.Set{"rack": "b"}
			vm.Selector = h1.Labels.AsSelector()
		}, "h1"},
		{"memory and disk", func(_ *request, h0, h1 *host) { h0.Allocated.MemoryMiB, h1.Capacity.DiskMiB = 3073, 10239 },
			"(h0: insufficient memory; h1: insufficient disk space)"},
		{"slots and state", func(_ *request, h0, h1 *host) { h0.Allocated.VirtualMachines, h1.Unavailable = 100, "cordoned" },
			"(h0: VM limit reached; h1: cordoned)"},
		{"architecture", func(vm *request, _, _ *host) { vm.Architecture = "arm64" }, "(h0, h1: not the image's architecture)"},
		{"required anti-affinity", func(vm *request, _, _ *host) {
			vm.Exclude, vm.Exclusive, vm.Group = []string{"h0"}, true, group{"h1": {Count: 1}}
		}, "(h0: already has the VM; h1: has a VM of the same group, and anti-affinity is required)"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			vm, hosts := request{Resources: size}, newHosts(2)
			tt.edit(&vm, &hosts[0], &hosts[1])
			for range 2 {
				got, err := placement.Choose(vm, hosts)
				if noFit, ok := errors.AsType[*placement.NoFitError](err); ok {
					got = noFit.Error()
				}
				if !strings.HasSuffix(got, tt.want) {
					t.Errorf("Choose = %q, %v; want %q", got, err, tt.want)
				}
				slices.Reverse(hosts)
			}
		})
	}
}

func TestExplanationIsBoundedAndStable(t *testing.T) {
	vm, hosts := placement.Request{MemoryMiB: 8192}, newHosts(500)
	hosts[499].Unavailable = "draining"
	_, before := placement.Choose(vm, hosts)
	hosts[0].Allocated.MemoryMiB = 512
	_, after := placement.Choose(vm, hosts)
	got := before.Error()
	if got != after.Error() || len(got) > 300 || !strings.Contains(got, "and 491 more: insufficient memory; h499: draining") {
		t.Errorf("explanations:\n%v\n%v", before, after)
	}
}

// place places VMs with one Region, and returns each one's host or error.
func place(r *atlastest.Region, only string, names ...string) (results []string) {
	r.Update(func(tx store.Tx) error {
		region, err := placement.Load(tx)
		if err != nil {
			return err
		}
		results = nil
		for _, name := range names {
			vm, err := atlas.VMs.Get(tx, name)
			if err != nil {
				return err
			}
			host, err := region.Place(vm, "amd64", only)
			if err != nil {
				host = err.Error()
			}
			if results = append(results, host); err == nil {
				err = atlas.SaveVM(tx, vm)
			}
			if _, noFit := errors.AsType[*placement.NoFitError](err); err != nil && !noFit {
				return err
			}
		}
		return nil
	})
	return results
}

func expect(t *testing.T, got []string, want ...string) {
	t.Helper()
	if !slices.EqualFunc(got, want, strings.Contains) {
		t.Errorf("placed on %q, want %q", got, want)
	}
}

func TestPlaceCountsItsOwnPlacements(t *testing.T) {
	r, capacity := atlastest.NewRegion(t), atlastest.Capacity(2048)
	r.AddHost("h1", capacity)
	r.AddHost("h2", capacity, func(h *atlas.Host) { h.Spec.Unschedulable = true })
	r.AddHost("h3", capacity, func(h *atlas.Host) { h.Spec.Drain = true })
	r.AddHost("h4", capacity, func(h *atlas.Host) { h.Status.Conditions = nil })
	for _, name := range []string{"a", "b", "c"} {
		r.AddVM(name, "")
	}
	const full = "(h1: insufficient memory; h2: cordoned; h3: draining; h4: not ready)"
	expect(t, place(r, "", "a", "b", "c"), "h1", "h1", full)
	expect(t, place(r, "", "c"), full)
	expect(t, place(r, "h2", "c"), "(h2: cordoned)")
	expect(t, place(r, "h9", "c"), `host "h9" does not exist`)
}

func TestMigratingVMCountsOnBothHosts(t *testing.T) {
	r := atlastest.NewRegion(t)
	for _, name := range []string{"h1", "h2", "h3"} {
		r.AddHost(name, atlastest.Capacity(8192))
	}
	member := func(vm *atlas.VM) {
		vm.Spec.Placement = atlasv1.Placement{Group: "g", AntiAffinity: atlasv1.AntiAffinityRequired}
	}
	r.AddVM("a", "h1", member)
	r.AddVM("b", "", member)
	r.AddVM("c", "", member)
	atlastest.Edit(r, atlas.VMs, "a", func(vm *atlas.VM) { vm.Spec.MemoryMiB, vm.Spec.DiskMiB = 512, 16 })
	expect(t, place(r, "", "a"), "h2")
	expect(t, place(r, "", "b", "c"), "h3", "h1, h2, h3: has a VM of the same group")
	if held, _ := atlas.Reserved(atlastest.Get(r, atlas.VMs, "a"), "h2"); held != size {
		t.Errorf("reserved %+v on the destination, want what the guest was started with", held)
	}
}

func TestGrow(t *testing.T) {
	r := atlastest.NewRegion(t)
	r.AddHost("h1", atlastest.Capacity(4096))
	r.AddVM("a", "h1")
	r.AddVM("b", "h1")
	for _, tt := range []struct {
		memory, disk int64
		fits         bool
		held         int64
	}{
		{3072, 10240, true, 3072},
		{3073, 10240, false, 1024},
		{512, 20480, true, 1024},
		{2048, 1 << 20, false, 1024},
	} {
		vm := atlastest.Get(r, atlas.VMs, "a")
		vm.Spec.MemoryMiB, vm.Spec.DiskMiB = tt.memory, tt.disk
		r.View(func(v store.Reader) error {
			fits, err := placement.Grow(v, vm)
			if held, _ := atlas.Reserved(vm, "h1"); fits != tt.fits || held.MemoryMiB != tt.held {
				t.Errorf("%+v: fits = %v, holding %+v", tt, fits, held)
			}
			return err
		})
	}
}

func BenchmarkChoose(b *testing.B) {
	hosts := newHosts(500)
	for b.Loop() {
		if _, err := placement.Choose(placement.Request{Resources: size, Architecture: "amd64"}, hosts); err != nil {
			b.Fatal(err)
		}
	}
}
