package atlas_test

import (
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/kernel/resource"
)

func from(source addresses.Source) func(*atlas.VM) {
	return func(vm *atlas.VM) { source.Request(&vm.Spec.Network) }
}

func TestAddressesChangedAfterTheBackup(t *testing.T) {
	for _, resolution := range []meta.Resolution{meta.ResolutionAccept, meta.ResolutionEnforce} {
		t.Run(string(resolution), func(t *testing.T) {
			inHistory(t, func(t *testing.T, h *history) {
				reserve := func(name string, spec atlasv1.ReservedAddressSpec) error {
					in := &atlasv1.ReservedAddress{Metadata: meta.Metadata{Name: name}, Spec: spec}
					_, err := addresses.Reserved().Create(t.Context(), h.Store, resource.Request{}, in)
					return err
				}
				h.must(reserve("vip", atlasv1.ReservedAddressSpec{}))
				before := []*atlas.VM{
					h.create("old", func(vm *atlasv1.VirtualMachine) { vm.Spec.Network.ReservedAddress = "vip" }),
					h.create("new", func(vm *atlasv1.VirtualMachine) { vm.Spec.Network.AddressPool = atlasv1.NoAddressPool }),
				}
				backup := h.backUp()
				after := []*atlas.VM{h.change("old", from(addresses.Source{Pool: "lan"})), h.change("new", from(addresses.Source{Reserved: "vip"}))}

				h.restore(backup, h.markRestored)
				h.undisturbed(2)
				if reserve("taken", atlasv1.ReservedAddressSpec{Address: after[0].Status.PublicIPv4}) == nil {
					t.Error("an address that was attached after the backup was given out again")
				}
				h.resolve(stored("old"), resolution)
				h.resolve(stored("new"), resolution)
				want := before
				if resolution == meta.ResolutionAccept {
					want = after
					h.undisturbed(0)
				}
				for _, vm := range want {
					h.sameVM(h.ready(vm.Name), vm)
					if got := h.onHost(vm).Desired.Network.PublicIPv4; got != vm.Status.PublicIPv4 {
						t.Errorf("the host of %s has %s, want %s", vm.Name, got, vm.Status.PublicIPv4)
					}
				}
			})
		})
	}
}

func TestAddressIsDetachedAfterAMigration(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		source := h.create("web").Status.Host
		h.startMigration("web", "")
		h.until("web", "migrates", func(vm *atlas.VM) bool { return vm.Status.Migration != "" })
		h.edit("web", from(addresses.Source{}))
		vm := h.until("web", "has freed its address", func(vm *atlas.VM) bool {
			return !vm.Status.PublicIPv4.IsValid() && len(vm.Status.ReleasingIPv4) == 0
		})
		if h.Host(source).VM(vm.Status.ID) != nil || h.onHost(vm).Desired.Network.PublicIPv4.IsValid() {
			t.Errorf("a host still has the address: %+v", vm.Status)
		}
	})
}

func TestExchangeAfterTheBackupIsUndone(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		var before []*atlas.VM
		for _, name := range []string{"a", "b"} {
			in := &atlasv1.ReservedAddress{Metadata: meta.Metadata{Name: name}}
			_, err := addresses.Reserved().Create(t.Context(), h.Store, resource.Request{}, in)
			h.must(err)
			before = append(before, h.create(name, func(vm *atlasv1.VirtualMachine) {
				vm.Spec.Network.ReservedAddress = name
				vm.Spec.Placement.HostSelector = atlasv1.LabelHost + "=h1"
			}))
		}
		backup := h.backUp()
		h.change("a", from(addresses.Source{}))
		h.change("b", from(addresses.Source{Reserved: "a"}))
		h.change("a", from(addresses.Source{Reserved: "b"}))

		h.restore(backup, h.markRestored)
		h.undisturbed(2)
		h.resolve(stored("a"), meta.ResolutionEnforce)
		h.resolve(stored("b"), meta.ResolutionEnforce)
		for _, vm := range before {
			h.sameVM(h.ready(vm.Name), vm)
		}
	})
}
