package controller_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/metaltest"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/property"
)

// model is the expected state of one VM.
type model struct {
	spec     metalv1.VMSpec
	restarts int64
	slot     int
	deleting bool
	// The pending reasons to stop the current process.
	reasons int
	off     off
}

// off tracks whether a guest powered itself off and has not been started since.
type off int

const (
	on off = iota
	isOff
	// Either outcome is valid, because the power-off raced with another event.
	either
)

// history is a random history of a host.
type history struct {
	*fixture
	t      *rapid.T
	vms    map[string]*model
	faulty bool
	depth  int
	// faults is the distribution that each call's fault is drawn from.
	faults []string
	log    []string
}

var ids = []string{"a", "b", "c"}

func (h *history) logf(format string, args ...any) {
	h.log = append(h.log, fmt.Sprintf(format, args...))
}

func (h *history) check(what string, err error) bool {
	h.logf("%s: %v", what, err)
	var refused *vm.RejectedError
	if err != nil && !errors.Is(err, vm.ErrNotFound) && !errors.As(err, &refused) {
		h.t.Fatalf("%s: %v", what, err)
	}
	return err == nil
}

// randomRequest sends a client request and updates the model if it is accepted.
func (h *history) randomRequest() {
	defer h.suspendFaults()()
	h.pruneDeleted()
	ctx, id := context.Background(), rapid.SampledFrom(ids).Draw(h.t, "vm")
	m := h.vms[id]
	if m == nil {
		spec := testSpec()
		spec.Power = rapid.SampledFrom([]metalv1.PowerState{metalv1.PowerRunning, metalv1.PowerRunning, metalv1.PowerStopped, metalv1.PowerPaused}).Draw(h.t, "power")
		spec.Image.Ref = rapid.SampledFrom([]string{"debian@1", "talos@1"}).Draw(h.t, "ref")
		r, err := h.Create(ctx, id, spec)
		if h.check("create "+id, err) {
			h.vms[id] = &model{spec: vm.Canonical(spec, id), slot: r.Spec.Slot}
		}
		return
	}
	var (
		err    error
		change func()
	)
	what := rapid.SampledFrom([]string{"power", "power", "restart", "restart", "compute", "disk", "network", "metadata", "delete", "create"}).Draw(h.t, "request")
	switch what {
	case "power":
		p := rapid.SampledFrom([]metalv1.PowerState{metalv1.PowerRunning, metalv1.PowerStopped, metalv1.PowerPaused}).Draw(h.t, "power")
		what += " " + string(p)
		var before, after *vm.Record
		before = h.get(id)
		after, err = h.SetPower(ctx, id, p)
		change = func() {
			if p == metalv1.PowerStopped {
				m.reasons++
			}
			if after.Spec.PowerGeneration != before.Spec.PowerGeneration && m.off == isOff {
				m.off = either
				if before.Status.Checkpoint.PoweredOff != nil {
					m.off = on
				}
			}
			m.spec.Power = p
		}
	case "restart":
		_, err = h.Restart(ctx, id)
		change = func() { m.restarts++; m.reasons++; m.off = on }
	case "compute":
		c := metalv1.Compute{CPUMillicores: 1000 * rapid.IntRange(1, 3).Draw(h.t, "cpus"), MemoryMiB: 1024}
		_, err = h.SetCompute(ctx, id, c)
		change = func() { m.spec.Compute = c }
	case "disk":
		mib := m.spec.DiskMiB + rapid.Int64Range(0, 2).Draw(h.t, "more")
		limits := metalv1.DiskLimits{IOPS: rapid.Int64Range(0, 2).Draw(h.t, "iops")}
		_, err = h.SetDisk(ctx, id, metalv1.Disk{DiskMiB: mib, Limits: &limits})
		change = func() { m.spec.DiskMiB, m.spec.DiskLimits = mib, limits }
	case "network":
		n := metalv1.NetworkSpec{Egress: metalv1.EgressMesh, MeshIPv4: netip.AddrFrom4([4]byte{10, 1, 0, byte(rapid.IntRange(1, 4).Draw(h.t, "address"))})}
		_, err = h.SetNetwork(ctx, id, n)
		change = func() { m.spec.Network.Egress, m.spec.Network.MeshIPv4 = n.Egress, n.MeshIPv4 }
	case "metadata":
		data := map[string]string{"k": fmt.Sprint(rapid.IntRange(0, 3).Draw(h.t, "value"))}
		_, _, err = h.SetMetadata(ctx, id, data)
		change = func() { m.spec.Metadata = data }
	case "delete":
		err = h.Delete(ctx, id)
		change = func() { m.deleting = true; m.reasons++ }
	case "create":
		_, err = h.Create(ctx, id, testSpec())
		change = func() {}
	}
	if h.check(what+" "+id, err) {
		change()
	}
}

// randomEvent simulates an event on the host.
func (h *history) randomEvent() {
	id := rapid.SampledFrom(ids).Draw(h.t, "vm")
	what := rapid.SampledFrom([]string{"die", "off", "io", "arrive", "arrive", "stubborn", "deaf", "spoil", "appear"}).Draw(h.t, "event")
	h.logf("%s %s", what, id)
	switch what {
	case "die":
		if m := h.vms[id]; m != nil && m.off == isOff && h.host.Instance(id).State == vm.Halted {
			m.off = either
		}
		h.host.CrashProcess(id)
	case "off":
		if m := h.vms[id]; m != nil && h.host.Instance(id).State == vm.Running {
			m.off = isOff
			if m.reasons > 0 {
				m.off = either
			}
		}
		h.host.PowerOff(id)
	case "appear":
		if h.depth == 0 {
			h.host.FinishLateLaunch(id) // only shortly after the launch, and never during a pass
		}
	case "io":
		h.host.FailIO(id)
	case "arrive":
		h.host.FinishDownloads()
	case "stubborn":
		h.host.IgnorePowerButton(id, rapid.Bool().Draw(h.t, "stubborn"))
	case "deaf":
		h.host.IgnoreUpdates(id, rapid.Bool().Draw(h.t, "deaf"))
	case "spoil":
		h.host.FailImage("talos@1", rapid.SampledFrom([]error{nil, image.ErrIntegrity, image.ErrUnavailable}).Draw(h.t, "spoilt"))
	}
}

// inject picks a call's fault. Any request or event can happen during the call, but faults do not
// nest.
func (h *history) inject(call string) (f metaltest.Fault) {
	if !h.faulty || h.depth > 0 {
		return f
	}
	h.depth++
	defer func() { h.depth-- }()
	meanwhile := func() {
		h.depth++
		defer func() { h.depth-- }()
		switch rapid.IntRange(0, 2).Draw(h.t, "meanwhile") {
		case 0:
			h.randomRequest()
		case 1:
			h.randomEvent()
		case 2:
			h.host.Advance(time.Duration(rapid.IntRange(1, 60).Draw(h.t, "slow")) * time.Second)
		}
	}
	what := rapid.SampledFrom(h.faults).Draw(h.t, "fault")
	if what != "" {
		h.logf("%s: %s", call, what)
	}
	switch what {
	case "before":
		f.Before = meanwhile
	case "after":
		f.After = meanwhile
	case "fail":
		f.FailBefore = true
	case "lose":
		f.FailAfter = true
	case "crash":
		f.CrashBefore = true
	case "crash after":
		f.CrashAfter = true
	}
	return f
}

func (h *history) onStop(id string, m vm.Machine) {
	model := h.vms[id]
	h.logf("%s stopped", id)
	if model == nil || model.reasons == 0 {
		h.t.Fatalf("%s (restart %d) was stopped without a reason", id, m.RestartGeneration)
	}
}

func (h *history) onLaunch(id string, m vm.Machine) {
	model := h.vms[id]
	h.logf("%s is launched, restart %d", id, m.RestartGeneration)
	switch {
	case model == nil:
		h.t.Fatalf("%s was launched but never created", id)
	case m.RestartGeneration > model.restarts:
		h.t.Fatalf("%s is launched for restart %d of %d", id, m.RestartGeneration, model.restarts)
	case model.off == isOff:
		h.t.Fatalf("%s is launched, though its guest powered itself off", id)
	case m.RestartGeneration == model.restarts && model.spec.Power != metalv1.PowerStopped && !model.deleting:
		// The launch satisfies earlier stop reasons, but not those that arrived during it.
		model.reasons = 0
	}
	model.off = on
}

// pruneDeleted drops the models of deleted VMs and checks that they left nothing behind.
func (h *history) pruneDeleted() {
	for id, m := range h.vms {
		if m.deleting && h.get(id) == nil {
			if left := h.host.Resources(id, m.slot); len(left) > 0 {
				h.t.Fatalf("deleted VM %s leaked %v", id, left)
			}
			delete(h.vms, id)
		}
	}
}

// checkConverged checks that every VM has reached its desired state.
func (h *history) checkConverged() {
	for _, id := range slices.Sorted(maps.Keys(h.vms)) {
		m, r := h.vms[id], h.get(id)
		if r == nil || m.deleting {
			h.t.Fatalf("%s: record = %v, deleting = %v", id, r, m.deleting)
		}
		if vm.Fingerprint(r.Spec.VMSpec) != vm.Fingerprint(m.spec) || r.Spec.RestartGeneration != m.restarts {
			h.t.Fatalf("%s: stored spec %+v with %d restarts, want %+v with %d", id, r.Spec.VMSpec, r.Spec.RestartGeneration, m.spec, m.restarts)
		}
		i := h.host.Instance(id)
		want, state := map[metalv1.PowerState]vm.InstanceState{metalv1.PowerRunning: vm.Running, metalv1.PowerStopped: vm.Absent, metalv1.PowerPaused: vm.Paused}[m.spec.Power], r.Status.State
		if m.off == isOff || m.off == either && i.State == vm.Absent {
			want = vm.Absent
		}
		observed := map[vm.InstanceState]metalv1.State{vm.Running: metalv1.StateRunning, vm.Absent: metalv1.StateStopped, vm.Paused: metalv1.StatePaused, vm.Stuck: metalv1.StatePaused}[i.State]
		if m.spec.Power == metalv1.PowerPaused && i.State == vm.Stuck {
			want = vm.Stuck // paused by an I/O error instead
		}
		if i.State != want || state != observed || r.Status.Error != nil || r.Status.Phase != metalv1.PhaseReady {
			h.t.Fatalf("%s: desired power %s, process %s, status %s", id, m.spec.Power, i.State, describe(r.Status))
		}
		h.checkApplied(id, m, r, i)
	}
}

// checkStatus checks that no status reports a change that has not been applied.
func (h *history) checkStatus() {
	for _, r := range h.records() {
		i := h.host.Instance(r.Name)
		if i.State == vm.Absent {
			continue
		}
		if r.Status.RestartGeneration > i.RestartGeneration {
			h.t.Fatalf("%s: process has restart generation %d, status reports %d", r.Name, i.RestartGeneration, r.Status.RestartGeneration)
		}
		if r.Status.Generation != r.Spec.Generation {
			continue
		}
		a, _ := h.host.Attached(r.Spec.Slot)
		seed, _, _ := h.host.GuestData(r.Name)
		if i.Compute != r.Spec.Compute || i.DiskLimits != r.Spec.DiskLimits || h.host.Disk(r.Name).Bytes != r.Spec.DiskMiB<<20 || a.Spec.MeshIPv4 != r.Spec.Network.MeshIPv4 || seed.Metadata["k"] != r.Spec.Metadata["k"] {
			h.t.Fatalf("%s reports generation %d but has process %+v, disk size %d, network %v, metadata %v", r.Name, r.Status.Generation, i, h.host.Disk(r.Name).Bytes, a.Spec, seed.Metadata)
		}
	}
}

// checkApplied checks that the host and the status both match the model.
func (h *history) checkApplied(id string, m *model, r *vm.Record, i vm.Instance) {
	compute := i.State == vm.Absent || i.Compute == m.spec.Compute
	meshMayWait := compute && i.State != vm.Absent && m.spec.Network.MeshIPv4.IsValid()
	if compute != (r.Status.Generation == r.Spec.Generation) || compute == r.Status.RestartRequired && !meshMayWait {
		h.t.Fatalf("%s: compute %v, desired %v; generation %d, desired %d; restart required: %v", id, i.Compute, m.spec.Compute, r.Status.Generation, r.Spec.Generation, r.Status.RestartRequired)
	}
	if r.Status.RestartGeneration != m.restarts || i.State != vm.Absent && i.RestartGeneration != m.restarts {
		h.t.Fatalf("%s: restart generation is %d in the process and %d in the status, want %d", id, i.RestartGeneration, r.Status.RestartGeneration, m.restarts)
	}
	if got := h.host.Disk(id).Bytes; got != m.spec.DiskMiB<<20 {
		h.t.Fatalf("%s: disk size = %d bytes, want %d MiB", id, got, m.spec.DiskMiB)
	}
	if i.State != vm.Absent && i.DiskLimits != m.spec.DiskLimits {
		h.t.Fatalf("%s: disk limits = %+v, want %+v", id, i.DiskLimits, m.spec.DiskLimits)
	}
	a, attached := h.host.Attached(m.slot)
	if attached != (i.State != vm.Absent) || attached && a.Spec.MeshIPv4 != m.spec.Network.MeshIPv4 {
		h.t.Fatalf("%s is %s: attached %v, network %+v, want %+v", id, i.State, attached, a.Spec, m.spec.Network)
	}
	seed, served, _ := h.host.GuestData(id)
	if i.State != vm.Absent && (seed.Metadata["k"] != m.spec.Metadata["k"] || served.Metadata["k"] != m.spec.Metadata["k"]) {
		h.t.Fatalf("%s: metadata is %v in the seed and %v in the service, want %v", id, seed.Metadata, served.Metadata, m.spec.Metadata)
	}
	if attached && !h.host.Console(id) {
		h.t.Fatalf("%s: the console is not drained", id)
	}
}

// TestConvergesUnderRandomFaults interleaves requests, process crashes, guest power-offs, failed
// calls, lost responses and daemon crashes. Throughout, no VM has two processes, no disk is removed
// while in use, and no process is stopped without a reason. Once the faults end, every VM
// converges, deleted VMs leave nothing behind, and writes stop.
func TestConvergesUnderRandomFaults(t *testing.T) {
	base := memoryDir(t)
	property.Check(t, func(rt *rapid.T) {
		dir, err := os.MkdirTemp(base, "")
		if err != nil {
			rt.Fatal(err)
		}
		s := openStore(rt, dir)
		defer os.RemoveAll(dir)
		defer s.Close()
		h := &history{t: rt, fixture: newFixtureWithStore(rt, s), vms: map[string]*model{}}
		defer func() {
			if rt.Failed() {
				for _, line := range h.log {
					rt.Log(line)
				}
			}
		}()
		quiet := rapid.SampledFrom([]int{40, 200, 1000}).Draw(rt, "quiet")
		h.faults = append(slices.Repeat([]string{""}, quiet), "before", "after", "before", "after", "fail", "lose", "crash", "crash after")
		h.host.Inject, h.host.OnStop, h.host.OnLaunch = h.inject, h.onStop, h.onLaunch
		h.host.IgnorePowerButton("b", true)
		for range 50 {
			h.faulty = true
			h.step()
			h.faulty = false
			h.pruneDeleted()
			h.checkInvariants()
			h.checkStatus()
		}
		h.quiesce()
	})
}

func (h *history) step() {
	switch rapid.SampledFrom([]string{"operate", "run", "happen", "run", "operate", "wait"}).Draw(h.t, "step") {
	case "operate":
		h.randomRequest()
	case "happen":
		h.randomEvent()
	case "wait":
		h.host.Advance(time.Duration(rapid.IntRange(1, 120).Draw(h.t, "seconds")) * time.Second)
	case "run":
		for _, id := range h.due() {
			h.logf("run %s", id)
			if !h.run(id) {
				h.logf("daemon restarts")
				h.start()
				return
			}
		}
	}
}

// quiesce stops injecting faults, advances time and checks convergence.
func (h *history) quiesce() {
	h.logf("faults end")
	h.host.FailImage("talos@1", nil)
	h.host.FinishDownloads()
	for range 3 {
		h.advance(6 * time.Minute) // the longest backoff
		h.host.FinishDownloads()
	}
	h.advance(time.Minute)
	h.pruneDeleted()
	h.checkInvariants()
	h.checkConverged()
	revision := func() (n int64) {
		_ = h.store.View(context.Background(), func(r store.Reader) error { n = r.Revision(); return nil })
		return n
	}
	before := revision()
	h.advance(11 * time.Minute)
	if after := revision(); after != before {
		h.t.Fatalf("%d writes while idle, want 0", after-before)
	}
	for id := range h.vms {
		if err := h.Delete(context.Background(), id); err != nil {
			h.t.Fatal(err)
		}
		h.vms[id].deleting, h.vms[id].reasons = true, 1
	}
	h.settle()
	h.pruneDeleted()
	h.checkInvariants()
	if len(h.vms) > 0 {
		h.t.Fatalf("deleted VMs still exist: %v", slices.Sorted(maps.Keys(h.vms)))
	}
}
