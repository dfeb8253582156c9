package atlas_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/volumes"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/testkit/wait"
)

var volumeKind = volumes.Definition()

func (h *history) tryAddVolume(name string, spec atlasv1.VolumeSpec) error {
	_, err := volumeKind.Create(h.t.Context(), h.Store, resource.Request{}, &atlasv1.Volume{Metadata: meta.Metadata{Name: name}, Spec: spec})
	return err
}

func (h *history) addVolume() { h.must(h.tryAddVolume("data", atlasv1.VolumeSpec{SizeMiB: 1024})) }

func (h *history) resizeVolume(mib int64) error {
	return atlastest.TryUpdate(h.Region, volumeKind, named("data"), func(v *atlasv1.Volume) { v.Spec.SizeMiB = mib })
}

func (h *history) deleteVolume() error {
	_, err := volumeKind.Delete(h.t.Context(), h.Store, named("data"))
	return err
}

func (h *history) volume() *atlas.Volume { return atlastest.Get(h.Region, atlas.Volumes, "data") }

// volumeIs waits until "STATE HOST READY MESSAGE" of the volume contains text, or it is "gone".
func (h *history) volumeIs(text string) {
	h.t.Helper()
	wait.Within(h.t, 2*time.Minute, "the volume is "+text, func() (string, bool) {
		v := h.volume()
		if v == nil {
			return "gone", text == "gone"
		}
		ready := atlas.ReadyCondition(v.Status.Readiness)
		got := fmt.Sprintf("%s %s %s %s", v.Status.State, v.Status.Host, ready.Status, ready.Message)
		return got, v.Status.ObservedGeneration == v.Generation && strings.Contains(got, text)
	})
}

// onlyOn waits until host has the only copy of the volume, and the accounts of all hosts are right.
func (h *history) onlyOn(host string) {
	h.t.Helper()
	h.volumeIs(host + " True")
	wait.NoError(h.t, "only "+host+" has the volume", func() error {
		for _, other := range atlastest.List(h.Region, atlas.Hosts) {
			report := h.Host(other.Name).Volumes()
			want := other.Status.Allocated.VirtualMachines * 10240
			for _, v := range report {
				want += v.SizeMiB
			}
			if (len(report) == 1) != (other.Name == host) || other.Status.Allocated.DiskMiB != want {
				return fmt.Errorf("%s has %+v, and has allocated %+v", other.Name, report, other.Status.Allocated)
			}
		}
		return nil
	})
	if got := h.Host(host).ReadVolume(h.volume().Status.ID); got != "records" {
		h.t.Fatalf("the volume contains %q", got)
	}
}

func (h *history) refused(err error, text string) {
	h.t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		h.t.Fatalf("got the error %v, want %q", err, text)
	}
}

func withData(vm *atlasv1.VirtualMachine) {
	vm.Spec.Volumes = []atlasv1.VolumeAttachment{{Name: "data"}}
}
func attachData(vm *atlas.VM) { vm.Spec.Volumes = []atlasv1.VolumeAttachment{{Name: "data"}} }
func detachData(vm *atlas.VM) { vm.Spec.Volumes = nil }

func pinned(host string) func(*atlasv1.VirtualMachine) {
	return func(vm *atlasv1.VirtualMachine) { vm.Spec.Placement.HostSelector = atlasv1.LabelHost + "=" + host }
}

// fillVolume creates the VM db on h1, which writes to the volume. It returns the volume's ID.
func (h *history) fillVolume() string {
	h.t.Helper()
	h.create("db", withData)
	id := h.volume().Status.ID
	h.Host("h1").WriteVolume(id, "records")
	return id
}

func TestVolumeOutlivesAndFollowsItsVMs(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.refused(h.tryCreate("db", withData), "spec.volumes[0].name")
		h.addVolume()
		h.volumeIs("Unallocated  True")
		id := h.fillVolume()
		if d := h.onHost(h.vm("db")).Desired; d.Generation != 1 || len(d.Volumes) != 1 {
			t.Errorf("the VM was not created with its volume: %+v", d)
		}
		h.refused(h.tryCreate("web", withData), "in use by")
		h.refused(h.deleteVolume(), "in use by")
		h.refused(h.resizeVolume(512), "cannot shrink")
		h.must(h.resizeVolume(1 << 20))
		h.volumeIs("does not fit")
		h.must(h.resizeVolume(2048))
		h.migrate("db", "h2")
		h.onlyOn("h2")
		if got := h.Host("h2").Volumes()[0].AttachedMiB; got != 2048 {
			t.Errorf("the VM has %d MiB", got)
		}

		h.Host("h2").MountVolume(id, "/srv")
		h.edit("db", detachData)
		h.create("web", pinned("h3"))
		h.edit("web", attachData)
		h.says("web", "mounted at /srv")
		h.edit("web", func(vm *atlas.VM) { vm.Spec.Power = atlasv1.PowerStopped })
		h.until("web", "stops", func(vm *atlas.VM) bool { return vm.Status.State == atlasv1.StateStopped })
		h.Host("h2").MountVolume(id, "")
		h.ready("web")
		h.onlyOn("h3")

		h.delete("web")
		h.volumeIs("Detached h3")
		h.drain("h3")
		wait.Until(t, "h3 is drained", func() (*atlas.Host, bool) {
			host := atlastest.Get(h.Region, atlas.Hosts, "h3")
			return host, atlas.IsTrue(host.Status.Readiness, atlasv1.ConditionDrained)
		})
		if left := h.Host("h3").Volumes(); len(left) > 0 {
			t.Errorf("the drained host has %+v", left)
		}
		h.onlyOn("h1")
		h.must(h.deleteVolume())
		h.volumeIs("gone")
		h.cleanUp()
	})
}
