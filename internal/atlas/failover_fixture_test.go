package atlas_test

import (
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/failover"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/store"
)

func (c *chaos) failoverController(storage failover.Storage) *failover.Controller {
	cfg := failover.Config{Store: c.Store, Connect: c.connect, Storage: storage, Logger: slog.New(slog.DiscardHandler)}
	if c.editFailover != nil {
		c.editFailover(&cfg)
	}
	return failover.New(cfg)
}

// fencing records the calls of the failover controller to Ceph, and can hold it up after one.
type fencing struct {
	failover.Storage
	*fencingLog
}

type fencingLog struct {
	mu    sync.Mutex
	calls []string
	// pauseAfter names the next call whose result is withheld until resume is closed. paused is closed meanwhile.
	pauseAfter     string
	paused, resume chan struct{}
}

func (l *fencingLog) note(ctx context.Context, call string) {
	l.mu.Lock()
	l.calls = append(l.calls, call)
	pause, paused, resume := l.pauseAfter == call, l.paused, l.resume
	if pause {
		l.pauseAfter = ""
	}
	l.mu.Unlock()
	if pause {
		close(paused)
		select {
		case <-resume:
		case <-ctx.Done():
		}
	}
}

// pause holds the controller up after its next call of the given name.
func (l *fencingLog) pause(call string) (paused <-chan struct{}, resume func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	release := make(chan struct{})
	l.pauseAfter = call
	l.paused, l.resume = make(chan struct{}), release
	return l.paused, func() { close(release) }
}

// take returns the calls since it was last called.
func (l *fencingLog) take() (calls []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	calls, l.calls = l.calls, nil
	return calls
}

func (f fencing) Addresses(ctx context.Context, pool, host string) ([]netip.Addr, error) {
	defer f.note(ctx, "Addresses")
	return f.Storage.Addresses(ctx, pool, host)
}

func (f fencing) Record(ctx context.Context, pool, id string) ([]byte, bool, error) {
	defer f.note(ctx, "Record")
	return f.Storage.Record(ctx, pool, id)
}

func (f fencing) Block(ctx context.Context, pool string, a netip.Addr) error {
	defer f.note(ctx, "Block")
	return f.Storage.Block(ctx, pool, a)
}

func (f fencing) Unblock(ctx context.Context, pool string, a netip.Addr) error {
	defer f.note(ctx, "Unblock")
	return f.Storage.Unblock(ctx, pool, a)
}

func (f fencing) Evict(ctx context.Context, pool, namespace, host string, blocked []netip.Addr) ([]netip.Addr, error) {
	defer f.note(ctx, "Evict")
	return f.Storage.Evict(ctx, pool, namespace, host, blocked)
}

// outage is a region with the storage pool ceph, whose hosts can be lost.
type outage struct {
	*history
	fencing *fencingLog
}

func newOutage(h *history) *outage {
	o := &outage{history: h, fencing: &fencingLog{}}
	h.stop()
	h.editFailover = func(cfg *failover.Config) { cfg.Storage = fencing{cfg.Storage, o.fencing} }
	h.start()
	h.addCeph("ceph")
	return o
}

func failsOver(vm *atlasv1.VirtualMachine) {
	vm.Spec.StoragePool = "ceph"
	vm.Spec.Failover = true
}

// withFailover runs test with the VM db on h1. It has spec.failover and the volume data, and its disks contain "old".
func withFailover(t *testing.T, test func(*testing.T, *outage)) {
	t.Helper()
	inHistory(t, func(t *testing.T, h *history) {
		o := newOutage(h)
		o.addShared("data")
		o.create("db", failsOver, withData)
		o.write("db", "old")
		<-time.After(5 * time.Second)
		test(t, o)
	})
}

func (o *outage) addShared(volume string) {
	o.must(o.tryAddVolume(volume, atlasv1.VolumeSpec{SizeMiB: 16, StoragePool: "ceph"}))
}

// createOn creates a VM on a host, without pinning it there.
func (o *outage) createOn(host, name string, edits ...func(*atlasv1.VirtualMachine)) *atlas.VM {
	o.t.Helper()
	o.cordon(func(other string) bool { return other != host })
	defer o.cordon(func(string) bool { return false })
	return o.create(name, edits...)
}

func (o *outage) cordon(match func(host string) bool) {
	for _, host := range atlastest.List(o.Region, atlas.Hosts) {
		atlastest.Edit(o.Region, atlas.Hosts, host.Name, func(h *atlas.Host) { h.Spec.Unschedulable = match(h.Name) })
	}
}

func (o *outage) kill(host string)   { o.Host(host).SetPower(atlastest.Off) }
func (o *outage) freeze(host string) { o.Host(host).SetPower(atlastest.Frozen) }

func (o *outage) isolate(host string) {
	o.Host(host).SetDown(true)
	o.Host(host).SetCutFromCeph(true)
}

// repair ends all faults of a host.
func (o *outage) repair(name string) {
	host := o.Host(name)
	host.SetCutFromCeph(false)
	host.SetPower(atlastest.On)
	host.SetDown(false)
	host.Intercept(nil)
	host.FailLaunches(nil)
	host.FailRecoveries(nil)
}

// eventually waits until problems returns none.
func (o *outage) eventually(what string, problems func() []string) {
	o.t.Helper()
	began := time.Now()
	for found := problems(); len(found) > 0; found = problems() {
		if o.t.Failed() || time.Since(began) > 15*time.Minute {
			o.t.Fatalf("failed while waiting until %s:\n%s", what, strings.Join(found, "\n"))
		}
		<-time.After(time.Second + time.Since(began)/10)
	}
}

// failedOver waits until a VM is Ready on a host other than the lost ones.
func (o *outage) failedOver(name string, lost ...string) *atlas.VM {
	o.t.Helper()
	return o.until(name, fmt.Sprint("has left ", lost), func(vm *atlas.VM) bool {
		s := &vm.Status
		return !slices.Contains(lost, s.Host) && s.Migration == "" && atlas.IsTrue(s.Readiness, meta.ConditionReady)
	})
}

// stays waits until a VM says why it has not failed over, and checks that it then remains on its host.
func (o *outage) stays(name, host, why string) {
	o.t.Helper()
	o.says(name, why)
	<-time.After(time.Minute)
	vm := o.says(name, why)
	if vm.Status.Host != host || meta.FindCondition(vm.Status.Conditions, atlasv1.ConditionFailedOver) == nil {
		o.t.Fatalf("%s has the status %+v", name, vm.Status)
	}
}

// neverFenced checks that Ceph has not been told to block a host, and that db has kept running.
func (o *outage) neverFenced(before *atlas.VM) {
	o.t.Helper()
	if slices.Contains(o.fencing.take(), "Block") {
		o.t.Error("a host was fenced")
	}
	o.sameVM(o.ready("db"), before)
}

func (o *outage) fencedIs(host string, want meta.ConditionStatus) {
	o.t.Helper()
	c := meta.FindCondition(atlastest.Get(o.Region, atlas.Hosts, host).Status.Conditions, atlasv1.ConditionFenced)
	if c == nil || c.Status != want {
		o.t.Fatalf("host %s has the Fenced condition %+v, want %s", host, c, want)
	}
}

// writes reports whether the guest of a VM is writing to its boot disk.
func (o *outage) writes(name string) bool {
	path := "ceph/" + metalv1.VMNamespace(o.vm(name).Status.ID)
	before := o.Records(path)
	return o.Records(path) > before
}

// recovers repairs all hosts, and waits until no trace of the outage is left.
func (o *outage) recovers() {
	o.t.Helper()
	o.SetCephFaults(atlastest.CephFaults{})
	for _, host := range o.Hosts() {
		o.repair(host.Name)
	}
	o.eventually("the region has recovered", func() []string {
		return slices.Concat(o.unsettled(), o.fencesLeft(), o.disksUnsettled())
	})
}

func (o *outage) fencesLeft() (problems []string) {
	addf := func(format string, args ...any) { problems = append(problems, fmt.Sprintf(format, args...)) }
	for _, fence := range atlastest.List(o.Region, atlas.Fences) {
		addf("fence of %s: %+v", fence.Name, fence.Status)
	}
	for _, a := range o.Blocked() {
		addf("%s is blocked", a)
	}
	for _, host := range atlastest.List(o.Region, atlas.Hosts) {
		s := &host.Status
		if !atlas.HostReady(host) || meta.FindCondition(s.Conditions, atlasv1.ConditionFenced) != nil || len(s.UnknownVMs)+len(s.UnknownVolumes) > 0 {
			addf("host %s: %+v %+v %+v", host.Name, s.Conditions, s.UnknownVMs, s.UnknownVolumes)
		}
	}
	for _, d := range atlastest.List(o.Region, differences.Type) {
		addf("difference: %+v", d.Status.Finding)
	}
	if faults := o.storage("ceph").Status.HostFaults; len(faults) > 0 {
		addf("the pool has the faults %v", faults)
	}
	return problems
}

// disksUnsettled describes the disks that are not on exactly one host, and the keys that no disk needs.
func (o *outage) disksUnsettled() (problems []string) {
	addf := func(format string, args ...any) { problems = append(problems, fmt.Sprintf(format, args...)) }
	var wantKeys, wantVolumes, keys, volumes []string
	for _, vm := range atlastest.List(o.Region, atlas.VMs) {
		s := &vm.Status
		if atlas.AwaitsRecovery(vm) || meta.FindCondition(s.Conditions, atlasv1.ConditionFailedOver) != nil {
			addf("%s is failing over: %+v", vm.Name, s)
		}
		if s.Host == "" || !s.SharedDisk {
			continue
		}
		wantKeys = append(wantKeys, s.Host+" "+metalv1.VMNamespace(s.ID))
		if vm.Spec.Power == atlasv1.PowerRunning && !o.writes(vm.Name) {
			addf("%s does not write", vm.Name)
		}
	}
	for _, v := range atlastest.List(o.Region, atlas.Volumes) {
		s := &v.Status
		if !atlas.IsTrue(s.Readiness, meta.ConditionReady) || len(s.StrayCopies) > 0 {
			addf("volume %s: %+v", v.Name, s)
		}
		if s.Host != "" {
			wantKeys = append(wantKeys, s.Host+" "+metalv1.VolumeNamespace(s.ID))
			wantVolumes = append(wantVolumes, s.Host+" "+s.ID)
		}
	}
	for _, host := range o.Hosts() {
		for _, namespace := range host.WorkingKeys() {
			keys = append(keys, host.Name+" "+namespace)
		}
		for _, v := range host.Volumes() {
			volumes = append(volumes, host.Name+" "+v.ID)
		}
	}
	namespaces, users, _ := o.CephContent()
	namespaces = slices.DeleteFunc(namespaces, func(path string) bool { return strings.HasPrefix(path, "ceph/"+metalv1.ImageNamespacePrefix) })
	if !slices.Equal(keys, atlas.Union(wantKeys)) || len(users) != len(keys) || len(namespaces) != len(keys) {
		addf("hosts have the keys %q, want %q; Ceph has the users %q and the namespaces %q", keys, wantKeys, users, namespaces)
	}
	if !slices.Equal(volumes, atlas.Union(wantVolumes)) {
		addf("hosts have the volumes %q, want %q", volumes, wantVolumes)
	}
	return problems
}

// neverLosesVolumes fails the test if a volume becomes Lost, or has a stray copy, before the test ends.
func (o *outage) neverLosesVolumes() {
	ctx, cancel := context.WithCancel(o.t.Context())
	var watcher sync.WaitGroup
	watcher.Go(func() {
		for ctx.Err() == nil {
			var all []*atlas.Volume
			_ = o.Store.View(ctx, func(r store.Reader) (err error) { // it fails once the test ends
				all, _, err = atlas.Volumes.List(r, store.Query{})
				return err
			})
			for _, v := range all {
				if v.Status.State == atlasv1.VolumeLost || len(v.Status.StrayCopies) > 0 {
					o.t.Errorf("volume %s has the status %+v", v.Name, v.Status)
					return
				}
			}
			select {
			case <-ctx.Done():
			case <-time.After(time.Second):
			}
		}
	})
	o.t.Cleanup(func() {
		cancel()
		watcher.Wait()
	})
}

// rests checks that the server neither writes to its store or to hosts, nor changes Ceph. It returns the calls of the
// failover controller to Ceph.
func (o *outage) rests() (calls []string) {
	o.t.Helper()
	<-time.After(70 * time.Second)
	revision := o.Revision()
	_, _, changes := o.CephContent()
	o.fencing.take()
	for _, host := range o.Hosts() {
		host.Mutations()
	}
	<-time.After(70 * time.Second)
	if _, _, after := o.CephContent(); after != changes || o.Revision() != revision {
		o.t.Errorf("%d changes to Ceph and %d writes at rest", after-changes, o.Revision()-revision)
	}
	for _, host := range o.Hosts() {
		if requests := host.Mutations(); len(requests) > 0 {
			o.t.Errorf("host %s received %v at rest", host.Name, requests)
		}
	}
	return o.fencing.take()
}
