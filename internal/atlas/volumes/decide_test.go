package volumes

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/placement"
	"freehold.dev/freehold/internal/kernel/store"
)

// factsWith returns the facts of a volume on the host a that a VM on b needs. Each argument is the state of
// that host's copy, "" for none, "down" or "removed".
func factsWith(a, b metalv1.VolumeState) *facts {
	f := &facts{
		volume: &atlas.Volume{Spec: atlasv1.VolumeSpec{SizeMiB: 64, StoragePool: "local"}, Status: atlasv1.VolumeStatus{Host: "a", ID: "id"}},
		copies: map[string]*metalv1.Volume{}, hosts: map[string]*atlas.Host{}, now: time.Now(),
	}
	for name, state := range map[string]metalv1.VolumeState{"a": a, "b": b} {
		if state == "removed" {
			continue
		}
		f.hosts[name] = &atlas.Host{Name: name}
		f.candidates = append(f.candidates, placement.Host{Name: name})
		atlas.SetCondition(&f.hosts[name].Status.Readiness, meta.ConditionReady, state != "down", "", "")
		switch state {
		case "down":
		case "":
			f.copies[name] = nil
		default:
			f.copies[name] = &metalv1.Volume{ID: "id", State: state, SizeMiB: 64, Move: "m", Manifest: encodeManifest(f.volume, 0)}
		}
	}
	if b != "removed" {
		f.user = &atlas.VM{Status: atlasv1.VirtualMachineStatus{Host: "b"}}
	}
	return f
}

func TestDecide(t *testing.T) {
	given := map[string]func(*facts){
		"new":      func(f *facts) { f.volume.Status = atlasv1.VolumeStatus{} },
		"assigned": func(f *facts) { f.volume.Status = atlasv1.VolumeStatus{Host: "b"} },
		"doubt":    func(f *facts) { f.doubt = "c is down" },
		"namesake": func(f *facts) { f.namesake.Name = "other" },
		"stray":    func(f *facts) { f.volume.Status.StrayCopies = []string{"b"} },
		"held":     func(f *facts) { f.hold = "differs" },
		"full":     func(f *facts) { f.need.SizeMiB = 64 },
		"unused":   func(f *facts) { f.user = nil },
		"deleted":  func(f *facts) { f.volume.DeletionTimestamp = &f.now },
		"moving": func(f *facts) {
			f.volume.Status.Move = &atlasv1.VolumeMove{ID: "m", Destination: "b", AdvancedAt: f.now}
		},
		"committed": func(f *facts) { f.volume.Status.Move.Committed = true },
		"outdated":  func(f *facts) { f.volume.Status.Move.ID = "earlier" },
		"stalled":   func(f *facts) { f.now = f.now.Add(stallTimeout) },
		"failed":    func(f *facts) { f.volume.Status.FailedMove = &atlasv1.FailedMove{Destination: "b", At: f.now} },
		"canceled":  func(f *facts) { f.volume.Status.State = atlasv1.VolumeMoving },
		"restarted": func(f *facts) { f.started = f.now },
		"protected": func(f *facts) {
			f.volume.Annotations = map[string]string{meta.AnnotationProtected: "true"}
			f.copies["a"].Manifest = encodeManifest(f.volume, 0)
		},
		"draining": func(f *facts) { f.draining = true },
		"roomy": func(f *facts) {
			i := slices.IndexFunc(f.candidates, func(h placement.Host) bool { return h.Name == "b" })
			f.candidates[i].Capacity.DiskMiB = 1024
		},
		"vm-on-b": func(f *facts) { f.holders = map[string]*atlas.VM{"b": f.user} },
		"locked-c": func(f *facts) {
			f.copies["c"] = &metalv1.Volume{State: metalv1.VolumeMigrating}
			f.volume.Status.StrayCopies = []string{"c"}
		},
		"bad-a": func(f *facts) { f.copies["a"].Error = &metalv1.Fault{} },
		"bad-b": func(f *facts) { f.copies["b"].Error = &metalv1.Fault{} },
	}
	// where is the host, followed by ">" during a move and by ">>" once that is committed.
	tests := []struct {
		given         string
		a, b          metalv1.VolumeState
		where, reason string
		action        action
		host          string
	}{
		{"new", "", "", "b", reasonAttaching, doNothing, ""},
		{"assigned", "", "", "b", reasonAttaching, doCreate, "b"},
		{"assigned doubt", "", "", "", reasonHostUnreachable, doNothing, ""},
		{"assigned namesake", "", "", "", reasonDiffers, doNothing, ""},
		{"assigned", "ready", "", "a>", reasonMoving, doNothing, ""},
		{"assigned", "received", "", "b", reasonLost, doNothing, ""},
		{"new deleted", "ready", "", "", reasonDeleting, doFinalize, ""},
		{"", "", "", "a", reasonLost, doNothing, ""},
		{"", "removed", "received", "a", reasonLost, doNothing, ""},
		{"doubt", "", "", "a", reasonHostUnreachable, doNothing, ""},
		{"", "", "ready", "b", reasonAttaching, doNothing, ""},
		{"stray", "", "ready", "a", reasonLost, doNothing, ""},
		{"", "down", "ready", "a", reasonHostUnreachable, doNothing, ""},
		{"", "ready", "ready", "a", reasonDiffers, doNothing, ""},
		{"", "exported", "received", "a", reasonMoving, doActivate, "a"},
		{"", "ready", "received", "a", reasonMoving, doDelete, "b"},
		{"bad-a", "ready", "received", "a", reasonDamaged, doNothing, ""},
		{"stray", "ready", "received", "a", reasonDiffers, doNothing, ""},
		{"stray deleted", "ready", "received", "a", reasonDeleting, doDelete, "a"},
		{"doubt", "exported", "down", "a", reasonHostUnreachable, doNothing, ""},
		{"doubt canceled", "exported", "down", "a", reasonMoving, doActivate, "a"},
		{"doubt canceled restarted", "exported", "down", "a", reasonHostUnreachable, doNothing, ""},
		{"doubt moving restarted", "exported", "", "a>", reasonHostUnreachable, doNothing, ""},
		{"deleted protected", "ready", "", "a", reasonDeleting, doNothing, ""},
		{"vm-on-b", "removed", "migrating", "a", reasonHostError, doNothing, ""},
		{"", "ready", "migrating", "a", reasonUnschedulable, doNothing, ""},
		{"unused draining roomy", "ready", "", "a>", reasonMoving, doNothing, ""},
		{"unused draining roomy", "ready", "migrating", "a", reasonUnschedulable, doNothing, ""},
		{"moving committed locked-c", "exported", "received", "a>>", reasonMoving, doDelete, "a"},
		{"held", "ready", "", "a", reasonAttaching, doNothing, ""},
		{"full", "ready", "", "a", reasonUnschedulable, doNothing, ""},
		{"failed", "ready", "", "a", reasonMoveFailed, doNothing, ""},
		{"moving", "ready", "", "a>", reasonMoving, doExport, "a"},
		{"moving", "exported", "", "a>", reasonMoving, doReceive, "b"},
		{"moving", "exported", "received", "a>>", reasonMoving, doNothing, ""},
		{"moving", "ready", "received", "a", reasonMoving, doNothing, ""},
		{"moving outdated", "exported", "received", "a", reasonMoving, doNothing, ""},
		{"moving unused", "exported", "receiving", "a", reasonMoving, doNothing, ""},
		{"moving stalled", "exported", "down", "a", reasonMoving, doNothing, ""},
		{"moving committed", "exported", "received", "a>>", reasonMoving, doDelete, "a"},
		{"moving committed stalled", "exported", "down", "a>>", reasonHostUnreachable, doNothing, ""},
		{"moving committed bad-b", "exported", "received", "a", reasonMoving, doNothing, ""},
		{"moving committed", "exported", "removed", "a", reasonMoving, doNothing, ""},
		{"moving committed", "down", "received", "a>>", reasonHostUnreachable, doNothing, ""},
		{"moving committed", "removed", "received", "a>>", reasonMoving, doActivate, "b"},
		{"moving committed", "", "ready", "b", reasonMoving, doNothing, ""},
	}
	for _, test := range tests {
		f := factsWith(test.a, test.b)
		for name := range strings.FieldsSeq(test.given) {
			given[name](f)
		}
		status, next := decide(f)
		where := status.Host
		if status.Move != nil {
			where += ">"
			if status.Move.Committed {
				where += ">"
			}
		}
		if where != test.where || next.reason != test.reason || next.action != test.action || next.host != test.host {
			t.Errorf("%+v: got %q and %+v", test, where, next)
		}
	}
}

func TestAbandonedCopyIsNotAdoptedOnceUnlocked(t *testing.T) {
	for _, own := range []metalv1.VolumeState{"ready", "removed"} {
		later := factsWith("removed", "ready")
		later.volume.Status, _ = decide(factsWith(own, "migrating"))
		status, next := decide(later)
		if status.Host != "a" || next.reason != reasonLost {
			t.Errorf("%s: got %+v and %+v", own, status, next)
		}
	}
}

func TestSettledVolumeReadsNoOtherHosts(t *testing.T) {
	f := factsWith("", "ready")
	f.volume.Status.Host = "b"
	f.holders = map[string]*atlas.VM{"b": f.user}
	r := &run{Controller: New(Config{})}
	r.informed.Store(true)
	var unusable store.Reader
	_, err := r.isInformed(unusable)
	if err := errors.Join(err, gatherHosts(unusable, f), r.gatherDoubt(unusable, f), gatherRoom(unusable, f)); err != nil {
		t.Fatal(err)
	}
}

func TestMoveFromAnEarlierDatabaseDoesNotReactivateItsSource(t *testing.T) {
	f := factsWith("exported", "down")
	f.doubt = "b is down"
	f.started = f.now
	f.volume.UpdatedAt = f.now
	f.volume.Status.State = atlasv1.VolumeMoving
	f.volume.Status.Move = &atlasv1.VolumeMove{ID: "m", Destination: "b"}
	f.volume.Status, _ = decide(f)
	if status, next := decide(f); status.Move != nil || next.action != doNothing {
		t.Errorf("got %+v and %+v", status, next)
	}
}
