package atlas_test

import (
	"fmt"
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
	"freehold.dev/freehold/internal/atlas/backups"
	"freehold.dev/freehold/internal/atlas/images"
	"freehold.dev/freehold/internal/atlas/restores"
	"freehold.dev/freehold/internal/atlas/snapshots"
	"freehold.dev/freehold/internal/atlas/vms"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/wait"
)

type restoreSpec = atlasv1.VMRestoreSpec

var (
	snapshotKind = snapshots.Definition()
	restoreKind  = restores.Definition(guard)
	rollback     = restoreSpec{Snapshot: "before", Overwrite: true}
)

func guard(_ store.Reader, vm *atlas.VM) error {
	if vm.Labels["machine"] != "" {
		return rest.Conflict("it is a machine")
	}
	return nil
}

// withDatabase runs test with the VM db on h1, whose two disks contain "old". The server also runs the
// controllers of images, snapshots, backups and restores.
func withDatabase(t *testing.T, test func(*testing.T, *history)) {
	inHistory(t, func(t *testing.T, h *history) {
		h.stop()
		h.blobs = blob.Dir(t.TempDir())
		atlastest.Edit(h.Region, atlas.Images, "debian", func(i *atlas.Image) {
			files := i.Status.Content.Files
			files[atlasv1.FileKernel] = files[atlasv1.FileRootFS]
			h.must(h.blobs.Put(t.Context(), "images/"+files[atlasv1.FileRootFS].SHA256, strings.NewReader("debian")))
		})
		h.start()
		h.must(h.tryAddVolume("data", atlasv1.VolumeSpec{SizeMiB: 16}))
		h.create("db", withData, func(vm *atlasv1.VirtualMachine) {
			vm.Metadata.Labels = map[string]string{"tier": "db"}
			vm.Spec.DiskMiB, vm.Spec.SSHKeys, vm.Spec.UserData = 64, []string{sshKey}, "secret"
			vm.Spec.Network.PublicMbps = 5
		})
		h.write("db", "old")
		test(t, h)
	})
}

// dataControllers returns the controllers that need a blob store, if there is one.
func (c *chaos) dataControllers(machines *vms.Controller, informed func() bool) []func(*reconcile.Manager) error {
	if c.blobs == "" {
		return nil
	}
	library := images.New(images.Config{Store: c.Store, Blobs: c.blobs, Connect: c.connect})
	root, err := secrets.Parse("test", []byte(strings.Repeat("1", 64)))
	if err != nil {
		c.t.Fatal(err)
	}
	keeper, err := backups.New(backups.Config{
		Store: c.Store, Blobs: c.blobs, Root: root, Connect: c.connect, Mesh: addresses.DefaultMesh, Hold: machines.Hold,
		Tenants: func(store.Reader) ([]string, error) { return nil, nil },
	})
	if err != nil {
		c.t.Fatal(err)
	}
	restorer := restores.New(restores.Config{
		Store: c.Store, Connect: c.connect, Mesh: addresses.DefaultMesh, OpenBackup: keeper.Open, StoreFile: library.StoreFile,
		Informed: informed, Hold: machines.Hold, Guard: guard,
	})
	return []func(*reconcile.Manager) error{library.Add, keeper.Add, restorer.Add, snapshots.New(c.Store, c.connect).Add}
}

// write puts text on all disks of a VM, and into its UEFI variables and TPM.
func (h *history) write(name, text string) {
	vm := h.vm(name)
	host := h.Host(vm.Status.Host)
	host.WriteDisk(vm.Status.ID, metalv1.BootDiskName, 1<<20, text)
	host.SetFirmwareVars(vm.Status.ID, text)
	host.SetTPMState(vm.Status.ID, text)
	for _, a := range h.onHost(vm).Desired.Volumes {
		host.WriteVolume(a.ID, text)
	}
}

// has waits until a VM is Ready, and checks what write has left on its boot disk and its device "data".
func (h *history) has(name, boot, data string) *atlas.VM {
	h.t.Helper()
	vm := h.ready(name)
	host, seen := h.Host(vm.Status.Host), h.onHost(vm)
	got := []string{string(seen.Observed.State), host.ReadDisk(seen.ID, metalv1.BootDiskName, 1<<20, len(boot)), host.FirmwareVars(seen.ID), host.TPMState(seen.ID)}
	for _, a := range seen.Desired.Volumes {
		got = append(got, a.Name, host.ReadVolume(a.ID))
	}
	if want := []string{"running", boot, boot, boot, "data", data}; !slices.Equal(got, want) {
		h.t.Fatalf("%s has %q, want %q", name, got, want)
	}
	return vm
}

// is waits until "READY REASON MESSAGE" of an object contains text, or it is "gone".
func (h *history) is(kind store.Kind, name, text string) {
	h.t.Helper()
	wait.Within(h.t, 3*time.Minute, name+" is "+text, func() (string, bool) {
		got := "gone"
		if obj := atlastest.Get(h.Region, store.Type[struct{}, meta.Readiness]{Kind: kind}, name); obj != nil {
			ready := atlas.ReadyCondition(obj.Status)
			got = fmt.Sprintf("%s %s %s", ready.Status, ready.Reason, ready.Message)
		}
		return got, strings.Contains(got, text)
	})
}

func (h *history) trySnapshot(name string) error {
	in := &atlasv1.VMSnapshot{Metadata: meta.Metadata{Name: name}, Spec: atlasv1.VMSnapshotSpec{VirtualMachine: "db"}}
	_, err := snapshotKind.Create(h.t.Context(), h.Store, resource.Request{}, in)
	return err
}

// snapshot takes the snapshot "before", and then writes "new".
func (h *history) snapshot() {
	h.t.Helper()
	h.must(h.trySnapshot("before"))
	h.is(atlas.Snapshots.Kind, "before", "True")
	h.write("db", "new")
}

func (h *history) deleteSnapshot(name string) error {
	_, err := snapshotKind.Delete(h.t.Context(), h.Store, named(name))
	return err
}

func (h *history) tryUpdate(name string, edit func(*atlas.VM)) error {
	return atlastest.TryUpdate(h.Region, vmKind, named(name), func(in *atlasv1.VirtualMachine) {
		vm := &atlas.VM{Spec: in.Spec}
		vm.Annotations = in.Metadata.Annotations
		edit(vm)
		in.Metadata.Annotations = vm.Annotations
		in.Spec = vm.Spec
	})
}

func TestSnapshotFollowsItsVM(t *testing.T) {
	withDatabase(t, func(t *testing.T, h *history) {
		earlier := h.backUp()
		h.Host("h1").LoseResponses(1)
		h.snapshot()
		h.restore(earlier)
		h.is(atlas.Snapshots.Kind, "before", "True")
		h.refused(h.tryUpdate("db", detachData), "delete vm-snapshot before")

		_, err := images.ImageDefinition().Delete(t.Context(), h.Store, named("debian"))
		h.must(err)
		db := h.migrate("db", "h2")
		h.refused(h.tryRestore("undo", restoreSpec{Snapshot: "before"}), "spec.overwrite")
		h.restoreVM("undo", rollback, "True")
		h.has("db", "old", "old")

		h.Host("h2").SetDown(true)
		h.must(h.trySnapshot("late"))
		h.refused(h.tryRestore("hasty", rollback), "is not taken yet")
		h.is(atlas.Snapshots.Kind, "before", "False HostUnreachable")
		h.is(atlas.Snapshots.Kind, "late", "False Failed")
		h.Host("h2").SetDown(false)
		h.is(atlas.Snapshots.Kind, "before", "True")
		points := h.onHost(db).RestorePoints
		if len(points) != 1 {
			t.Fatalf("the host has %+v", points)
		}
		h.must(h.Host("h2").Client().DeleteRestorePoint(t.Context(), db.Status.ID, points[0].ID))
		h.is(atlas.Snapshots.Kind, "before", "False Missing")

		for range metalv1.MaxRestorePoints {
			h.must(h.trySnapshot(""))
		}
		h.refused(h.trySnapshot(""), "the limit")
		h.delete("db")
		h.is(atlas.Snapshots.Kind, "before", "gone")
	})
}

func TestSnapshotMayHaveKeysThatWereRemovedLater(t *testing.T) {
	withDatabase(t, func(t *testing.T, h *history) {
		hasOtherKeys := func() bool {
			reader, err := snapshots.Open(t.Context(), h.Store, h.connect, atlastest.Get(h.Region, atlas.Snapshots, "before"))
			h.must(err)
			defer reader.Close(t.Context())
			return reader.Description().SSHKeysPending
		}
		setKeys := func(keys ...string) {
			h.change("db", func(vm *atlas.VM) { vm.Spec.SSHKeys = keys })
			h.until("db", "confirmed keys", func(vm *atlas.VM) bool { return !vm.Status.SSHKeysPending })
		}
		setKeys(sshKey)
		h.snapshot()
		if hasOtherKeys() {
			t.Error("a clone would have to confirm unchanged keys")
		}
		setKeys()
		if !hasOtherKeys() {
			t.Error("a clone would not have to confirm that it has revoked the removed key")
		}

		h.must(h.deleteSnapshot("before"))
		h.is(atlas.Snapshots.Kind, "before", "gone")
		h.Host("h1").Intercept(onPath("/restore-points/", atlastest.LoseRequest))
		h.must(h.trySnapshot("before"))
		setKeys(sshKey)
		h.deliverRequests()
		h.is(atlas.Snapshots.Kind, "before", "True")
		setKeys()
		if !hasOtherKeys() {
			t.Error("a key that was added while the snapshot was pending is overlooked")
		}
	})
}

func TestCloneAndImageOutliveTheirSnapshot(t *testing.T) {
	withDatabase(t, func(t *testing.T, h *history) {
		h.snapshot()
		h.Host("h1").Intercept(onPath("/disks/", atlastest.CutStream))
		h.must(h.tryCreate("copy", func(vm *atlasv1.VirtualMachine) { vm.Spec = vmSpec{Snapshot: "before"} }, pinned("h2")))
		image := &atlasv1.Image{Metadata: meta.Metadata{Name: "golden"}, Spec: atlasv1.ImageSpec{Snapshot: "before"}}
		_, err := images.ImageDefinition().Create(t.Context(), h.Store, resource.Request{}, image)
		h.must(err)
		h.says("copy", "copy from before")
		h.is(atlas.Images.Kind, "golden", "Retrying")
		h.refused(h.deleteSnapshot("before"), `image "golden"`)
		_, err = vmKind.Delete(t.Context(), h.Store, named("db"))
		h.refused(err, `restore "copy-`)
		h.deliverRequests()

		clone, db := h.has("copy", "old", "old"), h.has("db", "new", "new")
		if h.Host("h2").Identity(clone.Status.ID) == h.Host("h1").Identity(db.Status.ID) || !slices.Equal(clone.Spec.SSHKeys, db.Spec.SSHKeys) {
			t.Errorf("the clone has the identity of its source, or lacks its keys: %+v", clone.Spec)
		}
		h.is(atlas.Images.Kind, "golden", "True")
		content := atlastest.Get(h.Region, atlas.Images, "golden").Status.Content
		if content.DiskMiB != 64 || len(content.Files) != 2 {
			t.Errorf("the image has %+v", content)
		}
		h.must(h.deleteSnapshot("before"))
		h.is(atlas.Snapshots.Kind, "before", "gone")
		h.await("the exports end", h.Host("h1").Exports)

		h.must(h.tryUpdate("copy", func(vm *atlas.VM) {
			vm.Spec = vmSpec{Snapshot: "before", Placement: vm.Spec.Placement, SSHKeys: vm.Spec.SSHKeys}
			h.Update(func(tx store.Tx) error {
				return vmKind.FromManifest(&resource.SetWrite{Tx: &resource.Tx{Tx: tx}}, &vm.Spec, clone.Spec)
			})
		}))
		if again := h.vm("copy"); again.Generation != clone.Generation {
			t.Errorf("the manifest changed the spec to %+v", again.Spec)
		}

		// The original takes the place of the copy, under the same device name.
		h.must(h.tryUpdate("db", detachData))
		h.must(h.tryUpdate("copy", attachData))
		h.has("copy", "old", "new")
	})
}

func TestOldSnapshotFormatsAreRefused(t *testing.T) {
	for _, c := range []struct {
		kind    store.Kind
		spec    string
		refused bool
	}{
		{atlas.Snapshots.Kind, `{}`, true},
		{atlas.VMs.Kind, `{"snapshots":{"interval":"24h"}}`, true},
		{atlas.VMs.Kind, `{"image":"debian"}`, false},
	} {
		if _, _, err := c.kind.Upgrades[1]([]byte(c.spec), nil); (err != nil) != c.refused {
			t.Errorf("%s with %s: %v", c.kind.Name, c.spec, err)
		}
	}
}
