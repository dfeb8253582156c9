package migration

import (
	"context"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/vm"
)

// TestDiscard cuts each host off in every state of a migration, restarts it and discards its copy.
func TestDiscard(t *testing.T) {
	for _, mode := range []metalv1.MigrationMode{metalv1.MigrationCold, metalv1.MigrationLive} {
		m := &model{simulator: newSimulator(t), mode: mode, power: metalv1.PowerRunning, seen: map[modelState]*node{}}
		m.search(0)
		for w, n := range m.seen {
			for _, h := range []*host{w.src, w.dst} {
				if h.vm != nil && h.vm.Spec.Lock != nil {
					m.report(n, m.discard(m.change(h, (*host).restart)))
				}
			}
		}
	}
}

// discard returns what goes wrong if the locked copy on h is discarded, if anything.
func (m *model) discard(h *host) string {
	role := h.vm.Spec.Lock.Role
	h = m.step(input{name: "discard", host: h}, func(ctx context.Context) {
		m.must(Discard(ctx, m.source, m.destination, modelVM))
	}).host
	for range 50 {
		before := h
		if h = m.control(h, noFault); h.process == vm.Running && before.process != vm.Running {
			return "the discarded copy starts on the " + string(role)
		}
		if role == metalv1.RoleSource {
			h = m.reconcileSource(h, noFault)
		} else if out := m.reconcile(h, noFault); out.request.method == "" {
			h = out.host
		} else {
			h = m.resume(h, out.host, reply{}, noFault)
		}
	}
	switch {
	case h.vm != nil || h.process != vm.Absent || h.disk || h.staged || h.attached:
		return "the discarded copy remains on the " + string(role)
	case role == metalv1.RoleDestination && !h.migration.Status.Step.ended():
		return "the discarded migration does not end"
	}
	return ""
}
