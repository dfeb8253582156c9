package migration

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/vm"
)

// TestModel visits every state that the real Destination, Source and vm.Decide can reach with a limited
// number of faults. A finish or abort may come at any time; a repeated Create counts as a fault.
func TestModel(t *testing.T) {
	faults := 2
	if testing.Short() {
		faults = 1
	}
	for _, c := range []struct {
		mode   metalv1.MigrationMode
		power  metalv1.PowerState
		faults int
	}{
		{metalv1.MigrationCold, metalv1.PowerRunning, faults},
		{metalv1.MigrationLive, metalv1.PowerRunning, faults},
		{metalv1.MigrationCold, metalv1.PowerPaused, faults - 1},
		{metalv1.MigrationLive, metalv1.PowerPaused, faults - 1},
		{metalv1.MigrationLive, metalv1.PowerStopped, faults - 1}, // becomes cold
	} {
		t.Run(fmt.Sprintf("%s,%s", c.mode, c.power), func(t *testing.T) {
			t.Parallel()
			m := &model{simulator: newSimulator(t), mode: c.mode, power: c.power, seen: map[modelState]*node{}}
			m.search(c.faults)
		})
	}
}

// modelState is a state of the model.
type modelState struct {
	src, dst *host
	// delayed holds requests that the destination has abandoned, and that have yet to arrive.
	delayed [3]request
	// copied has a bit for each layer of which the destination has every write.
	copied uint
	// confirmed is set while the source's confirmation of a live handover is on its way.
	confirmed bool
	// moved is set once the guest has run on the destination.
	moved bool
	// finished and aborted are set once such a request has been accepted.
	finished, aborted bool
}

// write lets each running guest write. Doing so after every step is the worst case.
func (w *modelState) write() {
	if w.src.process == vm.Running {
		w.copied &^= 1 << w.src.top
	}
	if !w.dst.disk && !w.dst.staged {
		w.copied = 0
	}
	w.moved = w.moved || w.dst.process == vm.Running
	w.confirmed = w.confirmed && w.dst.receiving != nil
}

// violation returns the invariant that w violates, if any.
func (w modelState) violation() string {
	onSource, onDestination := w.src.process == vm.Running, w.dst.process == vm.Running
	switch p := &w.dst.migration.Status; {
	case onSource && onDestination:
		return "both copies run"
	case (onSource || onDestination) && w.src.routes && w.dst.routes:
		return "both hosts route the addresses of a running guest"
	case onDestination && w.copied != 1<<(w.src.top+1)-1:
		return "the destination's copy runs without all writes"
	case onSource && w.moved && !w.aborted:
		return "the source's copy runs without the writes on the destination"
	case w.finished && w.aborted:
		return "the migration was both finished and aborted"
	case (w.moved || p.Committed) && p.Step.rollingBack() && !w.aborted:
		return "the migration rolls back on its own after the commit"
	case !w.src.disk && !w.finished:
		return "the source's disk was removed without a finish request"
	}
	return ""
}

// unsettled returns what is wrong with w as a final state, if anything.
func (m *model) unsettled(w modelState) string {
	home, other, want := w.src, w.dst, StepRolledBack
	if w.finished {
		home, other, want = w.dst, w.src, StepCompleted
	}
	process := vm.InstanceState(m.power)
	if m.power == metalv1.PowerStopped {
		process = vm.Absent
	}
	switch {
	case w.dst.migration.Status.Step != want:
		return "the migration is stuck"
	case home.vm == nil || home.vm.Deleting() || !home.disk:
		return "the VM is lost"
	case home.vm.Spec.Lock != nil:
		return "the VM stays locked"
	case home.process != process || home.routes != (process != vm.Absent) || home.vm.Status.State != metalv1.State(m.power):
		return "the VM does not reach its desired state"
	case other.vm != nil || len(other.objects) > 1 || other.process != vm.Absent || other.disk || other.staged || other.attached:
		return "the other host has more left than the migration's record"
	}
	return ""
}

// cause is why a transition happens.
type cause int

const (
	progress cause = iota // it will happen eventually
	operator              // it may happen
	failure               // it may happen, and counts as a fault
)

type node struct {
	modelState
	parent *node
	event  string
	fault  fault
	onPath bool
}

type model struct {
	*simulator
	mode  metalv1.MigrationMode
	power metalv1.PowerState
	seen  map[modelState]*node
	// queue holds states to visit with the current number of faults, and later those with one more.
	queue, later []*node
	// faulty is set while another fault is allowed.
	faulty    bool
	completed bool
}

// search visits states in the order of their number of faults, so each is visited only once.
func (m *model) search(faults int) {
	m.later = []*node{{src: m.hostWithVM(m.power), dst: m.operate(m.emptyHost(), "create").host}}
	for spent := range faults + 1 {
		m.queue, m.later, m.faulty = m.later, nil, spent < faults
		for i := 0; i < len(m.queue); i++ {
			m.visit(m.queue[i])
		}
		m.t.Logf("%d faults: %d states, %d steps of real code", spent, len(m.seen), len(m.results))
		if !m.completed {
			m.t.Fatal("no migration completes")
		}
	}
}

// visit follows all progress from n. Without faults, every path must end in a settled state.
func (m *model) visit(n *node) {
	if seen := m.seen[n.modelState]; seen != nil {
		if seen.onPath {
			m.report(n, "the migration can loop forever")
		}
		return
	}
	m.seen[n.modelState], n.onPath = n, true
	m.report(n, n.violation())
	final := true
	m.transitions(n.modelState, func(c cause, event string, f fault, w modelState) {
		if f != noFault {
			c = failure
		}
		if w.write(); w == n.modelState || c != progress && m.seen[w] != nil {
			return
		}
		switch next := (&node{modelState: w, parent: n, event: event, fault: f}); c {
		case progress:
			final = false
			m.visit(next)
		case operator:
			m.queue = append(m.queue, next)
		case failure:
			m.later = append(m.later, next)
		}
	})
	if n.onPath = false; final {
		m.report(n, m.unsettled(n.modelState))
		m.completed = m.completed || n.finished
	}
}

// report fails the test with the path to n, unless problem is empty.
func (m *model) report(n *node, problem string) {
	if problem == "" {
		return
	}
	var lines []string
	for ; n != nil; n = n.parent {
		lines = append(lines, fmt.Sprintf("%-11s source: %-26s destination: %-26s %s %s", n.dst.migration.Status.Step, n.src, n.dst, n.event, n.fault))
	}
	slices.Reverse(lines)
	m.t.Fatalf("%s:\n%s", problem, strings.Join(lines, "\n"))
}

func (h *host) String() string {
	if h.vm == nil {
		return "-"
	}
	return fmt.Sprintf("%s,%s,routes=%t", h.process, h.vm.Spec.Hold(), h.routes)
}

// operate sends an operator's request to the destination.
func (m *model) operate(h *host, name string) output {
	return m.step(input{name: name, host: h}, func(ctx context.Context) {
		var err error
		switch name {
		case "create":
			_, err = m.destination.Create(ctx, modelID, metalv1.MigrationSpec{VirtualMachineID: modelVM, Source: "https://source.example:9001", Mode: m.mode})
		case "finish":
			_, err = m.destination.Finish(ctx, modelID, false)
		case "abort":
			_, err = m.destination.Abort(ctx, modelID, false)
		}
		m.out.reply.ok = err == nil
	})
}

// emit receives a transition. One with a fault is a failure, whatever its cause.
type emit func(c cause, event string, f fault, next modelState)

func (w modelState) with(src, dst *host) modelState {
	w.src, w.dst = src, dst
	return w
}

// possible returns the faults, or none if the budget is spent.
func (m *model) possible(faults ...fault) []fault {
	if !m.faulty {
		return nil
	}
	return faults
}

func (m *model) transitions(w modelState, emit emit) {
	for _, f := range append(m.possible(crash, launchFails), noFault) {
		emit(progress, "source's VM controller", f, w.with(m.control(w.src, f), w.dst))
		emit(progress, "destination's VM controller", f, w.with(w.src, m.control(w.dst, f)))
	}
	m.destinationSteps(w, emit)
	m.liveSteps(w, emit)
	emit(progress, "Source.Reconcile", noFault, w.with(m.reconcileSource(w.src, noFault), w.dst))
	for i, req := range w.delayed {
		if req.method != "" {
			next := w.with(m.serve(w.src, req, noFault).host, w.dst)
			_ = slices.Delete(next.delayed[:], i, i+1)
			emit(progress, "delayed "+req.method+" arrives", noFault, next)
		}
	}
	if w.dst.migration.Status.Step.ended() {
		emit(progress, "lease expires", noFault, w.with(m.reconcileSource(w.src, timeout), w.dst))
	}

	finish, abort := m.operate(w.dst, "finish"), m.operate(w.dst, "abort")
	next := w.with(w.src, finish.host)
	next.finished = w.finished || finish.reply.ok
	emit(progress, "finish", noFault, next)
	next = w.with(w.src, abort.host)
	next.aborted = w.aborted || abort.reply.ok
	emit(operator, "abort", noFault, next)

	if m.faulty {
		for _, f := range []fault{timeout, crash} {
			emit(failure, "Source.Reconcile", f, w.with(m.reconcileSource(w.src, f), w.dst))
		}
		emit(failure, "create is repeated", noFault, w.with(w.src, m.operate(w.dst, "create").host))
		emit(failure, "source restarts", noFault, w.with(m.change(w.src, (*host).restart), w.dst))
		emit(failure, "destination restarts", noFault, w.with(w.src, m.change(w.dst, (*host).restart)))
		emit(failure, "source's QEMU crashes", noFault, w.with(m.change(w.src, (*host).kill), w.dst))
		emit(failure, "destination's QEMU crashes", noFault, w.with(w.src, m.change(w.dst, (*host).kill)))
	}
}

// destinationSteps emits the outcomes of one Destination.Reconcile.
func (m *model) destinationSteps(w modelState, emit emit) {
	if w.dst.receiving != nil {
		return
	}
	for _, f := range m.possible(crash, storeFull, diskFull, timeout) {
		if out := m.reconcile(w.dst, f); out.request.method == "" {
			emit(failure, "Destination.Reconcile", f, w.with(w.src, out.host))
		}
	}
	sent := m.reconcile(w.dst, noFault)
	req := sent.request
	if req.method == "" {
		emit(progress, "Destination.Reconcile", noFault, w.with(w.src, sent.host))
		return
	}
	served := m.serve(w.src, req, noFault)
	next := w.with(served.host, sent.host)
	next.copied |= served.reply.layers
	if req.method == "Live" && served.reply.ok {
		emit(progress, req.method, noFault, next.with(next.src, m.change(sent.host, func(h *host) { h.receiving = w.dst })))
	} else {
		for _, f := range append(m.possible(crash, storeFull, timeout), noFault) {
			emit(progress, req.method, f, next.with(next.src, m.resume(w.dst, sent.host, served.reply, f)))
		}
		if abort := m.operate(sent.host, "abort"); abort.reply.ok {
			next.aborted = true
			emit(operator, "abort during "+req.method, noFault, next.with(next.src, m.resume(w.dst, abort.host, served.reply, noFault)))
		}
	}
	if !m.faulty {
		return
	}
	for _, f := range []fault{crash, storeFull, diskFull} {
		if out := m.serve(w.src, req, f); !out.reply.ok {
			emit(failure, req.method+" on the source", f, w.with(out.host, m.resume(w.dst, sent.host, out.reply, noFault)))
		}
	}
	// A single outage can also last until the step times out.
	lost := m.resume(w.dst, sent.host, reply{}, noFault)
	outcomes := []*host{lost}
	if again := m.reconcile(lost, noFault); again.request == req {
		outcomes = append(outcomes, m.resume(lost, again.host, reply{}, timeout))
	}
	for _, dst := range outcomes {
		emit(failure, req.method+" is lost", noFault, w.with(w.src, dst))
		emit(failure, "response to "+req.method+" is lost", noFault, w.with(served.host, dst))
		next = w.with(w.src, dst)
		next.delayed[slices.Index(w.delayed[:], request{})] = req
		emit(failure, req.method+" is delayed", noFault, next)
	}
}

// liveSteps emits the next steps of both ends of a live transfer.
func (m *model) liveSteps(w modelState, emit emit) {
	if start := w.dst.receiving; start != nil {
		if w.src.offer == nil {
			for _, f := range append(m.possible(crash, storeFull), noFault) {
				emit(progress, "ReceiveLive returns", f, w.with(w.src, m.resume(start, w.dst, reply{ok: w.confirmed, body: "null"}, f)))
			}
		}
		if interrupted := w.dst.migration.Status.Step != StepLive; interrupted || m.faulty {
			c := failure
			if interrupted {
				c = progress
			}
			emit(c, "destination disconnects", noFault, w.with(w.src, m.resume(start, w.dst, reply{}, noFault)))
		}
	}
	if w.src.offer == nil {
		return
	}
	ended := w.with(m.change(w.src, (*host).endTransfer), w.dst)
	if m.faulty {
		emit(failure, "source disconnects", noFault, ended)
	}
	connected := w.dst.receiving != nil
	switch phase := w.src.phase; {
	case phase == offered && !connected:
		emit(progress, "offer expires", noFault, ended)
	case phase != mirroring && phase != switching:
		for _, f := range append(m.possible(storeFull), noFault) {
			out, next := m.callback(w.src, f), w
			next.confirmed = out.reply.ok && phase >= loaded
			next.src = m.change(out.host, func(h *host) {
				switch waiting := out.reply.code == metalv1.CodeUnavailable; {
				case waiting && phase >= loaded:
					h.phase = committing
				case waiting:
					h.phase = beginning
				case out.reply.ok && phase < loaded:
					h.phase = mirroring
				default:
					h.endTransfer()
				}
			})
			emit(progress, "live transfer begins or commits", f, next)
		}
	case !connected || w.src.process == vm.Absent || w.dst.process != vm.Incoming:
		emit(progress, "live transfer fails", noFault, ended)
	case phase == mirroring:
		w.src = m.change(w.src, func(h *host) { h.phase, h.switching, h.process = switching, h.process == vm.Running, vm.Paused })
		emit(progress, "QEMU pauses the guest", noFault, w)
	default:
		w.copied |= 1 << w.src.top
		w.src = m.change(w.src, func(h *host) { h.phase, h.switching = loaded, false })
		w.dst = m.change(w.dst, func(h *host) { h.process = vm.Paused })
		emit(progress, "QEMU sends the rest", noFault, w)
	}
}
