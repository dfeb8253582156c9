//go:build integration && soak

package controller

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/talosim"
)

var histories = flag.Int("histories", 50, "number of random histories to run")

// TestRandomHistories mixes spec changes with hardware faults. The subtest's name is the seed of its
// actions; their interleaving with the controllers varies.
func TestRandomHistories(t *testing.T) {
	for seed := range *histories {
		t.Run(strconv.Itoa(seed), func(t *testing.T) {
			inVirtualTime(t, 0, func(r *env) {
				r.timeout = 30 * time.Minute
				h := &history{env: r, rand: rand.New(rand.NewPCG(uint64(seed), 0)), controlPlanes: 3, workers: 1, removed: map[string]bool{}}
				h.run()
			})
		})
	}
}

type history struct {
	*env
	rand                   *rand.Rand
	machines               []*talosim.Machine
	controlPlanes, workers int
	broken                 *talosim.Machine // at most one machine is dead, sick or blank
	dead                   bool
	removed                map[string]bool // UUIDs of the machines that were scheduled for removal
}

func (h *history) run() {
	h.register(7)
	h.machines = h.sim.Machines()
	h.createTenant("prod", h.controlPlanes, h.workers)
	for i := range 6 {
		end := time.Now().Add(time.Duration(h.rand.IntN(20_000)) * time.Millisecond)
		h.checkUntil("the next action is due", func() bool { return time.Now().After(end) })
		h.Logf("%s %s", time.Now().Format(time.TimeOnly), h.act(i))
	}
	// Apply the remedy that the conditions suggest.
	if h.broken != nil {
		if err := h.broken.Clear(""); err != nil {
			h.Fatal(err)
		}
	}
	h.checkUntil("the tenant is as specified", func() bool {
		if m := h.object(h.broken); h.dead && m != nil {
			if cluster.Disconnected(m) && !cluster.Forced(m) {
				h.forceDelete(m)
			}
			return false
		}
		return h.settled("prod", h.controlPlanes+h.workers)()
	})
}

// object returns the bound machine that has the hardware of m, or nil.
func (h *history) object(m *talosim.Machine) *cloud.Machine {
	if m == nil {
		return nil
	}
	return cluster.Find(h.snapshot("prod").Machines, func(o *cloud.Machine) bool { return o.Status.Hardware.UUID == m.State().UUID })
}

// checkUntil checks the invariants while it waits.
func (h *history) checkUntil(what string, done func() bool) {
	h.Helper()
	h.until(what, func() bool {
		s := h.snapshot("prod")
		for _, entry := range s.Record.Removing {
			if m := s.Machine(entry.Machine); m != nil {
				h.removed[m.Status.Hardware.UUID] = true
			}
		}
		for _, m := range h.machines {
			switch state := m.State(); {
			case state.Resets > 0 && !h.removed[state.UUID]:
				h.Fatalf("%s was wiped without being removed%s", state.Address, h.env)
			case state.QuorumLosses > 0:
				h.Fatalf("an operation on %s cost etcd its quorum%s", state.Address, h.env)
			}
		}
		return done()
	})
}

// act performs a random action and describes it.
func (h *history) act(n int) string {
	order, action := h.rand.Perm(len(h.machines)), h.rand.IntN(9)
	m, other, s := h.machines[order[0]], h.machines[order[1]], h.snapshot("prod")
	// No rule can keep quorum if a member fails after another's operation has been allowed.
	busy := len(s.Record.Steps)+len(s.Record.Removing) > 0
	// Losing a member's data is survivable only once there are three.
	redundant := s.Tenant.Status.ControlPlaneReady && !slices.ContainsFunc(s.ControlPlane(), cluster.Disconnected)
	switch {
	case action == 0:
		h.patch("prod", strconv.Itoa(n))
		return "patch"
	case action == 1:
		h.controlPlanes = 7 - h.controlPlanes
		h.scale("prod", "cp", h.controlPlanes)
		return fmt.Sprint("scale the control plane to ", h.controlPlanes)
	case action == 2:
		h.workers = h.rand.IntN(3)
		h.scale("prod", "w", h.workers)
		return fmt.Sprint("scale the workers to ", h.workers)
	case action == 3 || busy || slices.ContainsFunc(s.Machines, func(m *cloud.Machine) bool { return m.Status.Hardware.UUID == "" }):
		h.crash()
		return "crash the tenant controller"
	case action == 4:
		text := fmt.Sprint("swap ", m.Address(), " and ", other.Address())
		if h.dead && (m == h.broken || other == h.broken) {
			return "nothing"
		}
		h.rotateLeases(m, other)
		h.checkUntil("the swap takes effect", func() bool {
			return h.sim.Machine(m.Address()) == m && h.sim.Machine(other.Address()) == other
		})
		return text
	case action == 5 || h.broken != nil || !redundant:
		m.PowerCycle()
		return fmt.Sprint("power-cycle ", m.Address())
	case action == 6:
		h.broken, h.dead = m, true
		m.PowerOff()
		return fmt.Sprint("power off ", m.Address())
	case action == 7:
		h.broken = m
		m.BlankDisk()
		return fmt.Sprint("blank the disk of ", m.Address())
	}
	h.broken = m
	if err := m.Inject(talosim.Fault{Kind: talosim.CorruptEtcd}); err != nil {
		h.Fatal(err)
	}
	return fmt.Sprint("corrupt etcd on ", m.Address())
}
