package atlas_test

import (
	"bytes"
	"compress/gzip"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"maps"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/vms"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

type vmSpec = atlasv1.VirtualMachineSpec

const sshKey = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIPzVfYtPs4QX3Vv0l3zSoVx0IcsNbGD9Sr1oHVLqXBPc ada"

// history is a region whose database can be replaced with an earlier copy.
type history struct {
	*chaos
	dir string
}

func inHistory(t *testing.T, test func(*testing.T, *history)) {
	t.Helper()
	bubble.Test(t, func(t *testing.T) {
		h := &history{dir: t.TempDir()}
		h.chaos = newChaosIn(t, 1, atlastest.NewRegionIn(t, testkit.StoreIn(t, h.dir, atlastest.Kinds()...)))
		test(t, h)
	})
}

func (h *history) must(err error) {
	h.t.Helper()
	if err != nil {
		h.t.Fatal(err)
	}
}

// backUp returns a directory with a copy of the database.
func (h *history) backUp() string {
	dir := h.t.TempDir()
	h.must(sqlite.Snapshot(h.t.Context(), filepath.Join(h.dir, "store.db"), filepath.Join(dir, "store.db")))
	return dir
}

// restore restarts the server on the database in dir. edits run before any controller does.
func (h *history) restore(dir string, edits ...func()) {
	h.stop()
	<-time.After(time.Second)
	h.dir, h.Store = dir, testkit.StoreIn(h.t, dir, atlastest.Kinds()...)
	for _, host := range h.Hosts() {
		host.Mutations()
	}
	for _, edit := range edits {
		edit()
	}
	h.start()
}

// markRestored is the edit of the restore command. Without it, the database has been rolled back.
func (h *history) markRestored() { h.Update(vms.MarkRestored) }

// replaceServer starts a server that knows nothing but the hosts.
func (h *history) replaceServer() {
	hosts := atlastest.List(h.Region, atlas.Hosts)
	h.restore(h.t.TempDir(), func() {
		for _, old := range hosts {
			host := &atlas.Host{Name: old.Name, Labels: old.Labels, Status: old.Status}
			host.Status.Allocated = atlasv1.Allocation{}
			h.Update(func(tx store.Tx) error { return atlas.Hosts.Create(tx, host) })
		}
	})
}

func (h *history) addPool(name string) {
	pool := &atlasv1.AddressPool{Metadata: meta.Metadata{Name: name}, Spec: atlasv1.AddressPoolSpec{Ranges: []string{"192.0.2.1-192.0.2.5"}}}
	_, err := addresses.Pools(addresses.DefaultMesh).Create(h.t.Context(), h.Store, resource.Request{}, pool)
	h.must(err)
}

func (h *history) tryCreate(name string, edits ...func(*atlasv1.VirtualMachine)) error {
	vm := &atlasv1.VirtualMachine{Metadata: meta.Metadata{Name: name}, Spec: vmSpec{Image: "debian"}}
	for _, edit := range edits {
		edit(vm)
	}
	_, err := vmKind.Create(h.t.Context(), h.Store, resource.Request{}, vm)
	return err
}

func (h *history) create(name string, edits ...func(*atlasv1.VirtualMachine)) *atlas.VM {
	h.t.Helper()
	h.must(h.tryCreate(name, edits...))
	return h.ready(name)
}

func (h *history) vm(name string) *atlas.VM { return atlastest.Get(h.Region, atlas.VMs, name) }

// onHost returns a VM as the host in its status has it.
func (h *history) onHost(vm *atlas.VM) *metalv1.VM { return h.Host(vm.Status.Host).VM(vm.Status.ID) }

func (h *history) edit(name string, edit func(*atlas.VM)) {
	atlastest.Edit(h.Region, atlas.VMs, name, edit)
}

// change edits a VM, and waits until its host has the change.
func (h *history) change(name string, edit func(*atlas.VM)) *atlas.VM {
	h.t.Helper()
	h.edit(name, edit)
	<-time.After(3 * time.Second)
	return h.ready(name)
}

func (h *history) until(name, what string, ok func(*atlas.VM) bool) *atlas.VM {
	h.t.Helper()
	return wait.Within(h.t, 2*time.Minute, name+" "+what, func() (*atlas.VM, bool) {
		vm := h.vm(name)
		return vm, ok(vm)
	})
}

func (h *history) ready(name string) *atlas.VM {
	h.t.Helper()
	return h.until(name, "is ready", func(vm *atlas.VM) bool {
		return vm != nil && vm.Status.ObservedGeneration == vm.Generation && atlas.IsTrue(vm.Status.Readiness, meta.ConditionReady)
	})
}

func (h *history) says(name, text string) *atlas.VM {
	h.t.Helper()
	return h.until(name, "says "+text, func(vm *atlas.VM) bool {
		return vm != nil && strings.Contains(atlas.ReadyCondition(vm.Status.Readiness).Message, text)
	})
}

func (h *history) gone(name string) {
	h.t.Helper()
	h.until(name, "is gone", func(vm *atlas.VM) bool { return vm == nil })
}

func (h *history) startMigration(name, host string) string {
	result, err := migrationKind.Create(h.t.Context(), h.Store, resource.Request{}, &atlasv1.Migration{Spec: atlasv1.MigrationSpec{VirtualMachine: name, Host: host}})
	h.must(err)
	return result.Stored.Name
}

func (h *history) moved(name, host string) *atlas.VM {
	h.t.Helper()
	h.until(name, "is on "+host, func(vm *atlas.VM) bool { return vm.Status.Host == host && vm.Status.Migration == "" })
	<-time.After(time.Second)
	return h.ready(name)
}

func (h *history) migrate(name, host string) *atlas.VM {
	h.t.Helper()
	h.startMigration(name, host)
	return h.moved(name, host)
}

func stored(name string) meta.ObjectReference {
	return meta.ObjectReference{Kind: "VirtualMachine", Name: name}
}

func unknown(vm *atlas.VM) meta.ObjectReference {
	return atlas.UnknownReference(vm.Status.Host, vm.Status.ID)
}

// finding waits for a finding whose text contains all of want.
func (h *history) finding(object meta.ObjectReference, want ...string) meta.Finding {
	h.t.Helper()
	return wait.Within(h.t, 2*time.Minute, fmt.Sprintf("%s has a finding with %q", object, want), func() (meta.Finding, bool) {
		d := atlastest.Get(h.Region, differences.Type, differences.Name(object))
		if d == nil {
			return meta.Finding{}, false
		}
		text := fmt.Sprintf("%+v", d.Status.Finding)
		return d.Status.Finding, !slices.ContainsFunc(want, func(s string) bool { return !strings.Contains(text, s) })
	})
}

// resolve waits until a resolution is possible, chooses it, and waits until the difference is gone.
func (h *history) resolve(object meta.ObjectReference, resolution meta.Resolution) {
	h.t.Helper()
	name := differences.Name(object)
	wait.NoError(h.t, fmt.Sprint(resolution, " ", name), func() error {
		d, err := differences.Definition().Read(h.t.Context(), h.Store, resource.Ref{Name: name})
		if err == nil {
			d.Spec.Resolution = resolution
			_, err = differences.Definition().Update(h.t.Context(), h.Store, named(name), &d)
		}
		return err
	})
	wait.Until(h.t, name+" is resolved", func() (*differences.Difference, bool) {
		d := atlastest.Get(h.Region, differences.Type, name)
		return d, d == nil
	})
}

// undisturbed checks that nothing but manifests has been sent to any host since the restore, and that
// the server comes to rest with the given number of differences of VMs.
func (h *history) undisturbed(differing int) {
	h.t.Helper()
	<-time.After(12 * time.Second)
	before := h.Revision()
	<-time.After(12 * time.Second)
	if writes := h.Revision() - before; writes > 0 {
		h.t.Errorf("%d writes at rest", writes)
	}
	for _, host := range h.Hosts() {
		if requests := slices.DeleteFunc(host.Mutations(), func(r string) bool { return strings.HasSuffix(r, "/manifest") }); len(requests) > 0 {
			h.t.Errorf("host %s received %v", host.Name, requests)
		}
	}
	h.View(func(r store.Reader) error {
		all, err := differences.List(r, "VirtualMachine")
		if len(all) != differing {
			for _, d := range all {
				h.t.Logf("%+v", d.Status.Finding)
			}
			h.t.Errorf("there are %d differences, want %d", len(all), differing)
		}
		return err
	})
}

// sameVM checks that got has the identity, spec and addresses of want, and has not restarted.
func (h *history) sameVM(got, want *atlas.VM) {
	h.t.Helper()
	summary := func(vm *atlas.VM) []any {
		s := &vm.Status
		return []any{vm.Name, vm.UID, maps.Collect(maps.All(vm.Labels)), maps.Collect(maps.All(vm.Annotations)), vm.Spec, s.ID, s.Host, s.MeshIPv4, s.PublicIPv4, s.StartedAt}
	}
	if !resource.EqualJSON(summary(got), summary(want)) {
		h.t.Errorf("got %+v\nwant %+v", summary(got), summary(want))
	}
}

// cleanUp deletes all VMs, and checks that they leave nothing behind.
func (h *history) cleanUp() {
	h.t.Helper()
	h.checkSafety()
	for _, vm := range atlastest.List(h.Region, atlas.VMs) {
		h.delete(vm.Name)
	}
	h.await("nothing is left", h.leaks)
}

func protect(vm *atlas.VM) { vm.Annotations = map[string]string{meta.AnnotationProtected: "true"} }

func TestChangedVMIsOnlyObservedUntilAccepted(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.create("web", func(vm *atlasv1.VirtualMachine) { vm.Spec.Power, vm.Spec.UserData = atlasv1.PowerStopped, "SECRET" })
		backup := h.backUp()
		h.change("web", func(vm *atlas.VM) {
			vm.Spec.Power, vm.Spec.SSHKeys, vm.Spec.DiskMiB = atlasv1.PowerRunning, []string{sshKey}, 20480
			vm.Spec.Network.Firewall, vm.Labels = &atlasv1.Firewall{}, map[string]string{"tier": "web"}
		})
		h.change("web", func(vm *atlas.VM) { vm.Spec.Restarts = 2 })
		want := h.migrate("web", "h2")

		h.restore(backup)
		f := h.finding(stored("web"), "Changed", "spec.power Stored:stopped Observed:running", "spec.sshKeys", "spec.network.firewall", "metadata.labels.tier")
		if !strings.Contains(f.Enforce.Refusal, "cannot shrink") || len(f.Accept.Consequences) > 0 || strings.Contains(fmt.Sprint(f), "SECRET") {
			t.Errorf("the finding is %+v", f)
		}
		h.drain("h2")
		h.undisturbed(1)
		held := h.says("web", "freehold accept virtualmachine-web")
		if held.Status.State != atlasv1.StateRunning || held.Status.Host != "h2" {
			t.Errorf("the status is %+v", held.Status)
		}

		h.drain("")
		h.resolve(stored("web"), meta.ResolutionAccept)
		h.sameVM(h.ready("web"), want)
		h.undisturbed(0)
		h.cleanUp()
	})
}

func TestEnforceAppliesTheDatabase(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.create("web", func(vm *atlasv1.VirtualMachine) { vm.Spec.Power = atlasv1.PowerStopped })
		older := h.backUp()
		h.change("web", func(vm *atlas.VM) { vm.Spec.Power = atlasv1.PowerRunning })
		newer := h.backUp()

		h.restore(older)
		h.finding(stored("web"), "the guest is shut down")
		h.resolve(stored("web"), meta.ResolutionEnforce)
		if state := h.onHost(h.ready("web")).Observed.State; state != metalv1.StateStopped {
			t.Errorf("the VM is %s", state)
		}

		// The database that was abandoned is now the outdated one.
		h.restore(newer)
		h.finding(stored("web"), "Stored:running Observed:stopped")
		h.undisturbed(1)
	})
}

func TestEditsBeforeTheHostIsReadAreHeld(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.create("web")
		h.create("db")
		backup := h.backUp()
		h.change("web", func(vm *atlas.VM) { vm.Spec.SSHKeys = []string{sshKey} })
		db := h.change("db", protect)

		h.restore(backup, func() {
			for range 3 {
				h.edit("web", func(vm *atlas.VM) { vm.Spec.Restarts++ })
			}
			h.delete("db")
		})
		h.finding(stored("web"), "spec.sshKeys", "requests a restart")
		if f := h.finding(stored("db"), "cancel the deletion"); !strings.Contains(f.Enforce.Refusal, "protected") {
			t.Errorf("the finding is %+v", f)
		}
		h.undisturbed(2)

		h.resolve(stored("db"), meta.ResolutionAccept)
		h.sameVM(h.ready("db"), db)
		h.undisturbed(1)
		h.resolve(stored("web"), meta.ResolutionEnforce)
		if d := h.onHost(h.ready("web")).Desired; d.RestartGeneration != 1 || len(d.SSHKeys) > 0 {
			t.Errorf("the host has %+v", d)
		}
	})
}

func TestVMsThatDoNotDifferResume(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.create("web")
		h.AddImage("slow", func(i *atlas.Image) { i.Status.Conditions = nil })
		h.must(h.tryCreate("pending", func(vm *atlasv1.VirtualMachine) { vm.Spec.Image, vm.Spec.Restarts = "slow", 1 }))
		backup := h.backUp()
		h.create("shift") // takes the addresses that pending would get next
		atlastest.Edit(h.Region, atlas.Images, "slow", func(i *atlas.Image) { atlas.SetCondition(&i.Status.Readiness, meta.ConditionReady, true, "", "") })
		pending := h.ready("pending")
		h.delete("shift")
		h.change("web", func(vm *atlas.VM) { vm.Spec.SSHKeys, vm.Spec.Restarts = []string{sshKey}, 1 })
		h.change("web", func(vm *atlas.VM) { vm.Spec.SSHKeys = nil })
		web := h.migrate("web", "h2")

		h.restore(backup)
		h.undisturbed(0)
		h.sameVM(h.ready("web"), web)
		h.sameVM(h.ready("pending"), pending)

		// A change that did not come from a server is still reverted.
		_, err := h.Host("h2").Client().SetPower(t.Context(), web.Status.ID, metalv1.PowerStopped)
		h.must(err)
		h.until("web", "runs again", func(vm *atlas.VM) bool { return vm.Status.StartedAt.After(web.Status.StartedAt) })
		h.cleanUp()
	})
}

func TestMigrationFromABackupIsNotRepeated(t *testing.T) {
	for _, phase := range []atlasv1.MigrationPhase{atlasv1.MigrationPending, atlasv1.MigrationCopying} {
		t.Run(string(phase), func(t *testing.T) {
			inHistory(t, func(t *testing.T, h *history) {
				web := h.create("web")
				h.stop()
				name := h.startMigration("web", "h2")
				backup := h.backUp()
				h.start()
				h.moved("web", "h2")
				h.migrate("web", "h1")

				h.restore(backup, func() {
					if phase == atlasv1.MigrationPending {
						return
					}
					atlastest.Edit(h.Region, atlas.Migrations, name, func(m *atlas.Migration) {
						m.Status.Phase, m.Status.Destination, m.Status.ID = phase, "h2", "expired"
					})
					h.edit("web", func(vm *atlas.VM) {
						vm.Status.Migration = name
						atlas.Reserve(vm, "h2", vm.Spec.Resources)
					})
				})
				h.undisturbed(0)
				h.sameVM(h.ready("web"), web)
				if m := atlastest.Get(h.Region, atlas.Migrations, name); m.Status.Phase != atlasv1.MigrationFailed {
					t.Errorf("the migration is %+v", m.Status)
				}
			})
		})
	}
}

func TestVMMayBeOnAHostThatHasNotReported(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.create("web")
		h.stop()
		h.must(h.tryCreate("late", func(vm *atlasv1.VirtualMachine) { vm.Spec.Placement.Group = "g" }))
		backup := h.backUp()
		h.start()
		h.ready("late")
		web, late := h.migrate("web", "h3"), h.migrate("late", "h3")

		h.Host("h3").SetDown(true)
		h.restore(backup, func() {
			h.delete("web")
			for _, name := range []string{"h1", "h2"} { // so that no roster reveals that h3 has received VMs
				_, err := h.Host(name).Client().Sync(t.Context(), metalv1.Sync{})
				h.must(err)
			}
		})
		h.says("web", "may be on a host that has not reported: h3")
		h.finding(stored("late"), "Unverified", "h3")
		h.undisturbed(2)
		h.restore(h.backUp()) // a restart does not end the wait
		h.undisturbed(2)

		h.Host("h3").SetDown(false)
		h.gone("web")
		if h.onHost(web) != nil {
			t.Error("the deleted VM is still on its host")
		}
		h.sameVM(h.ready("late"), late)
		h.cleanUp()
	})
}

func TestUnverifiedVMIsCreatedWhenEnforced(t *testing.T) {
	inHistory(t, func(_ *testing.T, h *history) {
		h.stop()
		h.must(h.tryCreate("web"))
		h.Host("h3").SetDown(true)
		h.restore(h.backUp())
		h.says("web", "freehold enforce virtualmachine-web")
		h.resolve(stored("web"), meta.ResolutionEnforce)
		h.ready("web")
	})
}

func TestDeletionIsFinishedWhenEnforced(t *testing.T) {
	inHistory(t, func(_ *testing.T, h *history) {
		web := h.create("web")
		h.stop()
		h.Host(web.Status.Host).Forget(web.Status.ID)
		h.Host("h3").SetDown(true)
		h.restore(h.backUp(), func() { h.delete("web") })
		h.says("web", "freehold enforce virtualmachine-web")
		h.resolve(stored("web"), meta.ResolutionEnforce)
		h.gone("web")
	})
}

func TestHostThatWasAlreadyDownHoldsNothingUp(t *testing.T) {
	inHistory(t, func(_ *testing.T, h *history) {
		old := h.create("old")
		h.Host("h3").SetDown(true)
		<-time.After(30 * time.Second)
		h.stop()
		h.Host(old.Status.Host).Forget(old.Status.ID)
		h.must(h.tryCreate("web"))
		h.restore(h.backUp(), func() { h.delete("old") })
		h.ready("web")
		h.gone("old")
	})
}

// pendingWhileDown returns a backup in which h3 is down and the VM web waits for it. On return, web has
// been created on h3, which is down again.
func (h *history) pendingWhileDown() (backup string, web *atlas.VM) {
	atlastest.Edit(h.Region, atlas.Hosts, "h3", func(host *atlas.Host) { host.Labels["tier"] = "web" })
	h.Host("h3").SetDown(true)
	<-time.After(30 * time.Second)
	h.must(h.tryCreate("web", func(vm *atlasv1.VirtualMachine) { vm.Spec.Placement.HostSelector = "tier=web" }))
	h.until("web", "is pending", func(vm *atlas.VM) bool { return vm.Status.State == atlasv1.StatePending })
	backup = h.backUp()
	h.Host("h3").SetDown(false)
	web = h.ready("web")
	<-time.After(3 * time.Second)
	h.Host("h3").SetDown(true)
	return backup, web
}

// makeRoom lets the VM of pendingWhileDown run on h1.
func (h *history) makeRoom() {
	atlastest.Edit(h.Region, atlas.Hosts, "h1", func(host *atlas.Host) { host.Labels["tier"] = "web" })
}

func TestPendingVMMayBeOnAHostThatWasDownInTheBackup(t *testing.T) {
	inHistory(t, func(_ *testing.T, h *history) {
		backup, web := h.pendingWhileDown()
		h.restore(backup, h.makeRoom)
		h.says("web", "host h3 may have got VMs")
		h.undisturbed(0)
		h.Host("h3").SetDown(false)
		h.sameVM(h.ready("web"), web)
	})
}

func TestRestoredPendingVMWaitsForAHostThatWasDown(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		backup, web := h.pendingWhileDown()
		h.restore(backup, h.markRestored, h.makeRoom, func() {
			for _, name := range []string{"h1", "h2"} { // so that no roster reveals that h3 has received VMs
				_, err := h.Host(name).Client().Sync(t.Context(), metalv1.Sync{})
				h.must(err)
			}
		})
		h.finding(stored("web"), "Unverified", "h3")
		h.undisturbed(1)
		h.Host("h3").SetDown(false)
		h.sameVM(h.ready("web"), web)
	})
}

func TestWithdrawnRequestsAreNotCarriedOut(t *testing.T) {
	for name, hostReturns := range map[string]bool{"rolled back after the host returned": true, "restored before the host returned": false} {
		t.Run(name, func(t *testing.T) {
			inHistory(t, func(t *testing.T, h *history) {
				onH1 := func(vm *atlasv1.VirtualMachine) { vm.Spec.Placement.HostSelector = atlasv1.LabelHost + " in (h1,h2)" }
				h.Host("h2").SetDown(true)
				<-time.After(30 * time.Second)
				web, db := h.create("web", onH1), h.create("db", onH1)
				h.create("idle", onH1)
				h.Host("h2").SetDown(false)
				h.Host("h1").SetDown(true)
				<-time.After(30 * time.Second)
				h.edit("web", func(vm *atlas.VM) { vm.Spec.Power = atlasv1.PowerStopped })
				migration := h.startMigration("db", "h2")
				backup := h.backUp()
				h.edit("web", func(vm *atlas.VM) { vm.Spec.Power = atlasv1.PowerRunning })
				_, err := migrationKind.Delete(t.Context(), h.Store, named(migration))
				h.must(err)

				if hostReturns {
					h.Host("h1").SetDown(false)
					<-time.After(15 * time.Second)
					h.restore(backup)
				} else {
					h.restore(backup, h.markRestored)
					h.edit("idle", func(vm *atlas.VM) { vm.Labels = map[string]string{"edited": "after-the-restore"} })
					h.Host("h1").SetDown(false)
				}
				h.finding(stored("web"), "spec.power Stored:stopped Observed:running", "the guest is shut down")
				h.undisturbed(1)
				h.resolve(stored("web"), meta.ResolutionAccept)
				h.sameVM(h.ready("web"), web)
				h.sameVM(h.ready("db"), db)
				h.undisturbed(0)
			})
		})
	}
}

func TestUndecodableRecordsDoNotPreventARestore(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.create("idle")
		h.create("web")
		h.stop()
		for _, kind := range []store.Kind{atlas.VMs.Kind, atlas.Migrations.Kind} {
			h.Update(func(tx store.Tx) error {
				return tx.Create(&store.Object{Kind: kind.Name, Name: "broken", Spec: []byte(`{"virtualMachine":"web"}`), Status: []byte(`{"conditions":1}`)})
			})
		}
		h.markRestored()
		for name, want := range map[string]bool{"idle": false, "web": true} {
			if got := h.vm(name).Status.Manifest.Restored; got != want {
				t.Errorf("%s is marked: %t, want %t", name, got, want)
			}
		}
	})
}

// forgeManifest replaces the manifest of vm on its host.
func (h *history) forgeManifest(vm *atlas.VM, content map[string]any) {
	var data bytes.Buffer
	w := gzip.NewWriter(&data)
	h.must(json.NewEncoder(w).Encode(content))
	h.must(w.Close())
	m := metalv1.Manifest{Sequence: h.onHost(vm).ManifestSequence + 1, Data: base64.StdEncoding.EncodeToString(data.Bytes())}
	_, err := h.Host(vm.Status.Host).Client().SetManifest(h.t.Context(), vm.Status.ID, m)
	h.must(err)
}

func TestForgedManifestChangesOnlyWhatTheOperatorAccepts(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		_, err := addresses.Reserved().Create(t.Context(), h.Store, resource.Request{}, &atlasv1.ReservedAddress{Metadata: meta.Metadata{Name: "vip"}})
		h.must(err)
		web := h.create("web", func(vm *atlasv1.VirtualMachine) {
			vm.Spec.UserData, vm.Spec.Network.ReservedAddress = "original", "vip"
		})
		reserved := func() netip.Addr { return atlastest.Get(h.Region, atlas.ReservedAddresses, "vip").Spec.Address }
		forge := func(public string) {
			spec, annotations := web.Spec, map[string]string{}
			spec.UserData, spec.SSHKeys = "forged", []string{sshKey + strings.Repeat("a", 1000), sshKey + "-last"}
			for i := range 100 {
				annotations[fmt.Sprint("a", i)] = "x"
			}
			h.forgeManifest(web, map[string]any{
				"version": 1, "spec": spec, "annotations": annotations, "meshIPv4": web.Status.MeshIPv4, "publicIPv4": public,
			})
			h.finding(stored("web"), "ada-last", "36 more differ", "Observed:"+public, `reserved address "vip" changes`)
		}

		forge("198.51.100.1")
		name := differences.Name(stored("web"))
		atlastest.Edit(h.Region, differences.Type, name, func(d *differences.Difference) { d.Spec.Resolution = meta.ResolutionAccept })
		wait.Until(t, "the resolution has failed", func() (string, bool) {
			failure := atlastest.Get(h.Region, differences.Type, name).Status.Failure
			return failure, strings.Contains(failure, "no address pool")
		})

		forge("192.0.2.5")
		if got := reserved(); got != web.Status.PublicIPv4 {
			t.Errorf("the reserved address has changed to %s", got)
		}
		h.resolve(stored("web"), meta.ResolutionAccept)
		if vm := h.ready("web"); vm.Spec.UserData != "original" || vm.Status.PublicIPv4.String() != "192.0.2.5" || reserved() != vm.Status.PublicIPv4 {
			t.Errorf("the VM is %+v, and the reserved address %s", vm, reserved())
		}
	})
}
