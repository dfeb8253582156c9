package atlas_test

import (
	"maps"
	"net/http"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/resource"
)

func TestRecreatedVMReplacesItsMissingPredecessor(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.create("web")
		backup := h.backUp()
		h.delete("web")
		h.gone("web")
		web := h.create("web", func(vm *atlasv1.VirtualMachine) { vm.Spec.UserData = "second" })

		h.restore(backup)
		if f := h.finding(stored("web"), "Missing"); f.Enforce.Refusal == "" {
			t.Errorf("the finding is %+v", f)
		}
		h.finding(unknown(web), "an earlier VM still has the name web")
		h.resolve(stored("web"), meta.ResolutionAccept)
		h.resolve(unknown(web), meta.ResolutionAccept)
		h.sameVM(h.ready("web"), web)
		h.undisturbed(0)
		h.cleanUp()
	})
}

func TestNewServerAdoptsVMs(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		owner := map[string]string{atlasv1.LabelOwner: "someone"}
		_, err := addresses.Reserved().Create(t.Context(), h.Store, resource.Request{}, &atlasv1.ReservedAddress{Metadata: meta.Metadata{Name: "vip", Labels: owner}})
		h.must(err)
		h.create("db", func(vm *atlasv1.VirtualMachine) {
			vm.Metadata.Labels, vm.Spec.UserData = owner, "#cloud-config"
			vm.Spec.Network = atlasv1.RoutedNetwork{Name: "back", ReservedAddress: "vip"}
		})
		db := h.change("db", protect)
		web, junk := h.create("web"), h.create("junk")

		h.replaceServer()
		h.AddImage("debian")
		if f := h.finding(unknown(db), "is in no address pool", atlasv1.LabelOwner+" Stored: Observed:someone"); !strings.Contains(f.Enforce.Refusal, "protected") {
			t.Errorf("the finding is %+v", f)
		}
		if err := h.tryCreate("web"); err == nil || !strings.Contains(err.Error(), "freehold accept") {
			t.Errorf("creating a VM with the name of an unknown one: %v", err)
		}
		h.addPool("lan")
		h.resolve(unknown(db), meta.ResolutionAccept)
		h.resolve(unknown(web), meta.ResolutionAccept)
		h.sameVM(h.ready("db"), db)
		h.sameVM(h.ready("web"), web)
		vip := atlastest.Get(h.Region, atlas.ReservedAddresses, "vip")
		if vip.Spec.Address != db.Status.PublicIPv4 || vip.Status.VirtualMachine != "db" || !maps.Equal(vip.Labels, owner) {
			t.Errorf("the reserved address is %+v", vip)
		}
		h.undisturbed(1)

		h.finding(unknown(junk), "deleted with its disk")
		h.resolve(unknown(junk), meta.ResolutionEnforce)
		if h.onHost(junk) != nil {
			t.Error("the VM is still on its host")
		}
		if peer := h.create("peer"); atlas.NetworkOf(peer.Status.MeshIPv4) != atlas.NetworkOf(web.Status.MeshIPv4) {
			t.Errorf("a new VM has %s, outside the network of %s", peer.Status.MeshIPv4, web.Status.MeshIPv4)
		}
		h.change("db", func(vm *atlas.VM) { vm.Annotations, vm.Spec.Power = nil, atlasv1.PowerStopped })
		h.migrate("db", "h3")
		h.delete("db")
		h.gone("db")
		_, err = addresses.Reserved().Delete(t.Context(), h.Store, named("vip"))
		h.must(err)
		h.cleanUp()
	})
}

func TestAdoptionAroundNewerVMs(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		backup := h.backUp()
		old := h.create("web")
		h.restore(backup, func() {
			h.must(h.tryCreate("web"))
			h.must(h.tryCreate("unrelated", func(vm *atlasv1.VirtualMachine) { vm.Spec.Network.AddressPool = atlasv1.NoAddressPool }))
		})
		h.ready("web")
		h.finding(unknown(old), "the name web is not available", `its network is named "mesh-`)
		h.resolve(unknown(old), meta.ResolutionAccept)
		if s := h.ready(old.Status.ID).Status; s.ID != old.Status.ID || s.MeshIPv4 != old.Status.MeshIPv4 || !s.StartedAt.Equal(old.Status.StartedAt) {
			t.Errorf("got %+v\nwant %+v", s, old.Status)
		}
		h.migrate(old.Status.ID, "h3")
		h.cleanUp()
	})
}

func TestVMWithoutAManifestIsAdopted(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		seed := func(id, mesh, public string) meta.ObjectReference {
			spec := metalv1.VMSpec{CPUMillicores: 500, MemoryMiB: 512, DiskMiB: 64, SSHKeys: []string{sshKey}}
			spec.Network.MeshIPv4, _ = netip.ParseAddr(mesh)
			spec.Network.PublicIPv4, _ = netip.ParseAddr(public)
			h.Host("h1").Seed(id, spec)
			return atlas.UnknownReference("h1", id)
		}
		peer := h.create("peer")
		manual := seed("manual", peer.Status.MeshIPv4.Next().String(), "192.0.2.5")
		h.finding(seed("outside", "10.0.0.1", ""), "is outside the mesh")
		h.Host("h2").Seed("clash", h.Host(peer.Status.Host).Spec(peer.Status.ID))
		h.finding(atlas.UnknownReference("h2", "clash"), `belongs to virtual machine "peer"`)
		started := *h.Host("h1").VM("manual").Observed.StartedAt

		h.finding(manual, "its firewall is replaced")
		h.resolve(manual, meta.ResolutionAccept)
		vm := h.ready("manual")
		if n := vm.Spec.Network; vm.Status.ID != "manual" || n.Name != "default" || n.AddressPool != "lan" || !vm.Status.StartedAt.Equal(started) {
			t.Errorf("the VM is %+v", vm)
		}
		h.update("manual", "stop", func(s *vmSpec) { s.Power = atlasv1.PowerStopped })
		if state := h.migrate("manual", "h3").Status.State; state != atlasv1.StateStopped {
			t.Errorf("the VM is %s", state)
		}
		h.Host("h1").Forget("outside")
		h.Host("h2").Forget("clash")
		h.delete("manual")
		h.gone("manual")
		<-time.After(10 * time.Second) // for the hosts' reports
		h.cleanUp()
	})
}

func TestStaleCopyIsNotAdopted(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		web := h.create("web")
		h.Host("h2").Seed(web.Status.ID, h.Host("h1").Spec(web.Status.ID))
		h.Host("h2").LockVM(web.Status.ID, "abandoned")
		stale := atlas.UnknownReference("h2", web.Status.ID)
		if f := h.finding(stale, "a second copy"); f.Accept.Refusal == "" || f.Enforce.Refusal == "" {
			t.Errorf("the finding is %+v", f)
		}

		h.replaceServer()
		h.addPool("lan")
		h.finding(stale, "adopt the one on host h1")
		h.resolve(unknown(web), meta.ResolutionAccept)
		h.sameVM(h.ready("web"), web)
		h.undisturbed(1)
	})
}

func TestVMIsAdoptedInTheMiddleOfAMigration(t *testing.T) {
	inHistory(t, func(_ *testing.T, h *history) {
		h.MigrationTime = 30 * time.Second
		backup := h.backUp()
		web := h.create("web")
		h.startMigration("web", "h2")
		h.until("web", "is locked", func(vm *atlas.VM) bool { return h.onHost(vm).Migration != nil })

		h.restore(backup)
		h.resolve(unknown(web), meta.ResolutionAccept)
		h.moved("web", "h2")
		h.cleanUp()
	})
}

func TestResolutionsDoNotDeleteOwnedVMs(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		owned := func(vm *atlasv1.VirtualMachine) {
			vm.Metadata.Annotations = map[string]string{ownedBy: "it belongs to prod"}
		}
		old := h.create("old", owned)
		backup := h.backUp()
		member := h.create("member", owned)
		h.Host(old.Status.Host).Forget(old.Status.ID)

		h.restore(backup)
		if f := h.finding(stored("old"), "Missing"); !strings.Contains(f.Accept.Refusal, "belongs to prod") {
			t.Errorf("the finding is %+v", f)
		}
		if f := h.finding(unknown(member)); !strings.Contains(f.Enforce.Refusal, "belongs to prod") {
			t.Errorf("the finding is %+v", f)
		}
		h.resolve(unknown(member), meta.ResolutionAccept)
		h.sameVM(h.ready("member"), member)
	})
}

func TestAdoptedVMKeepsAnAddressThatIsInUse(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		backup := h.backUp()
		h.create("web")
		web := h.change("web", func(vm *atlas.VM) { vm.Spec.Power = atlasv1.PowerStopped })
		h.restore(backup)
		h.resolve(unknown(web), meta.ResolutionAccept)
		h.ready("web")

		h.Host(web.Status.Host).SetOccupied(web.Status.PublicIPv4)
		h.edit("web", func(vm *atlas.VM) { vm.Spec.Power = atlasv1.PowerRunning })
		if got := h.says("web", "it gets no other").Status.PublicIPv4; got != web.Status.PublicIPv4 {
			t.Errorf("the address is %s, want %s", got, web.Status.PublicIPv4)
		}
	})
}

func TestAdoptionDistrustsTheManifest(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		_, err := addresses.Reserved().Create(t.Context(), h.Store, resource.Request{}, &atlasv1.ReservedAddress{Metadata: meta.Metadata{Name: "vip"}})
		h.must(err)
		victim := h.create("victim", func(vm *atlasv1.VirtualMachine) { vm.Spec.Network.ReservedAddress = "vip" })
		backup := h.backUp()
		thief := h.create("thief")
		h.restore(backup)
		forge := func(uid string, public netip.Addr) {
			h.forgeManifest(thief, map[string]any{
				"version": 1, "name": "thief", "uid": uid, "spec": victim.Spec,
				"mesh": addresses.DefaultMesh, "meshIPv4": thief.Status.MeshIPv4, "publicIPv4": public,
				"reservedAddressLabels": map[string]string{atlasv1.LabelOwner: "prod"},
			})
		}

		forge(victim.UID, victim.Status.PublicIPv4)
		h.finding(unknown(thief), "Refusal:its manifest has the UID of VM victim")
		forge(thief.UID, netip.Addr{})
		h.finding(unknown(thief), `Refusal:it names reserved address "vip"`)
		forge(thief.UID, victim.Status.PublicIPv4)
		h.finding(unknown(thief), `is used by virtual machine "victim"`)

		h.delete("victim")
		h.gone("victim")
		h.finding(unknown(thief), "adopt the VM as thief", "Observed:vip", "Observed:default", "Observed:prod", "Observed:"+victim.Status.PublicIPv4.String())
	})
}

func TestWithdrawnEnforcementDeletesNoVM(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		backup := h.backUp()
		web := h.create("web")
		h.restore(backup)
		h.finding(unknown(web), "deleted with its disk")
		choose := func(resolution meta.Resolution) {
			atlastest.Edit(h.Region, differences.Type, differences.Name(unknown(web)), func(d *differences.Difference) { d.Spec.Resolution = resolution })
		}
		// The operator reconsiders while the server is suspended, just before it sets its fence.
		reconsider := sync.OnceFunc(func() { choose(meta.ResolutionAccept) })
		h.Host(web.Status.Host).Intercept(func(r *http.Request) atlastest.Fault {
			if r.Header.Get(metalv1.FenceHeader) != "" && strings.HasSuffix(r.URL.Path, web.Status.ID) {
				reconsider()
			}
			return atlastest.NoFault
		})
		choose(meta.ResolutionEnforce)
		<-time.After(time.Minute)
		if h.onHost(web) == nil {
			t.Fatal("the VM was deleted")
		}
		h.sameVM(h.ready("web"), web)
	})
}
