//go:build integration && soak

//soak:part tenants

package controller

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/bubble"
)

var (
	histories    = flag.Int("histories", 50, "number of random histories to run")
	firstHistory = flag.Int("first-history", 0, "seed of the first random history")
)

// TestRandomHistories mixes a user's requests with hardware faults and server restarts, and then has
// the user follow the tenant's conditions until it is as specified. See [history.check] for what must
// hold throughout.
//
// A subtest's name is its seed, which determines the requests and faults. The controllers' jitter and
// scheduling vary, so repeat a failure with -first-history SEED -histories 1 -test.count 10.
func TestRandomHistories(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(800)) // The heap is small, and most of it is short-lived.
	for seed := *firstHistory; seed < *firstHistory+*histories; seed++ {
		t.Run(strconv.Itoa(seed), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) { newHistory(t, uint64(seed)).run() })
		})
	}
}

// history is one tenant, "prod", with its user and its hardware.
type history struct {
	*env
	seed  uint64
	hosts []*host

	// What the user has asked for.
	count             map[cloudv1.Role]int
	talos, kubernetes string
	patchValue        string
	deleted           bool
	restores          int
	budget            *budget // the pod that must not be disrupted, or nil

	// What the oracles have concluded from that, and from the simulator.
	surplus  map[cloudv1.Role]int // machines that scale-downs are to remove, and that are not wiped yet
	pair     bool                 // the control plane has had to make do with two members
	formed   bool                 // the user has seen a working control plane
	dataLost bool                 // no disk holds its data any longer
}

// host is a simulated machine and what has happened to it.
type host struct {
	*talosim.Machine
	name          string
	last          talosim.State
	role          cloudv1.Role // in its most recent configuration
	voters        int          // in its etcd cluster when it last had one
	off, dead     bool         // dead is off for good
	sick          bool
	deleted       bool      // by the user
	forced        bool      // deleted with force
	excusedBoot   int       // another member failed while this boot was already ending
	otherFailedAt time.Time // when another machine last failed
}

var historyGroups = map[cloudv1.Role]string{cloudv1.RoleControlPlane: "cp", cloudv1.RoleWorker: "w"}

func newHistory(t *testing.T, seed uint64) *history {
	fixture := newFixture(t)
	applier := newFakeApplier(fixture, 0)
	applier.mayTimeOut = true
	config := fixture.config(applier)
	config.Timing.MachineTimeout, config.Timing.UnreachableAfter = 2*time.Minute, 15*time.Second
	start := func() (stop func()) {
		applier.mu.Lock()
		defer applier.mu.Unlock()
		applier.manager = reconcile.New(fixture.store, nil, nil)
		c, all := build(applier.manager, config)
		t.Cleanup(c.Close)
		stopControllers := runControllers(t, applier.manager, all...)
		return func() { stopControllers(); c.Close() }
	}
	stop := start()
	return &history{
		env: &env{
			T: t, store: fixture.store, sim: fixture.sim, access: access.NewCache(applier, fixture.dialer),
			crash: func() { stop(); stop = start() }, timeout: virtualTimeout,
		},
		seed: seed, talos: "1.12.6", kubernetes: "1.35.0", surplus: map[cloudv1.Role]int{},
	}
}

// dice returns the random numbers for one part of the history, so that what happens in one part does
// not shift the choices in the next.
func (h *history) dice(part int) *rand.Rand { return rand.New(rand.NewPCG(h.seed, uint64(part))) }

func pick[T any](dice *rand.Rand, from ...T) T { return from[dice.Uint32()%uint32(len(from))] }

func (h *history) logf(format string, args ...any) {
	h.Helper()
	h.Logf("%s %s", time.Now().UTC().Format("04:05.0"), fmt.Sprintf(format, args...))
}

func (h *history) run() {
	dice := h.dice(0)
	h.count = map[cloudv1.Role]int{cloudv1.RoleControlPlane: pick(dice, 1, 2, 3, 3, 3, 5), cloudv1.RoleWorker: dice.IntN(3)}
	h.addHosts(h.size() + 1)
	h.pair = h.count[cloudv1.RoleControlPlane] == 2
	h.create(h.dice(-1))
	if dice.IntN(2) == 0 {
		h.disturb(dice, pick(dice, "maintenance", "installing", "booting", "bootstrapped"))
	}
	const rounds = 3
	for round := 1; round <= rounds; round++ {
		dice := h.dice(round)
		if dice.IntN(4) > 0 {
			h.await(30*time.Second, func() bool { return h.mismatch() == "" })
		}
		h.obstruct(h.dice(100 + round))
		if dice.IntN(3) == 0 {
			h.disturb(dice, "")
			h.pass(time.Duration(dice.IntN(5000)) * time.Millisecond)
		}
		stage := h.request(dice, round == rounds)
		for range dice.IntN(3) {
			h.disturb(dice, pick(dice, stage, stage, ""))
		}
	}
	h.recover(h.dice(rounds + 1))
}

// create creates the tenant. In half of the histories, some machines boot only afterward, in any order.
func (h *history) create(dice *rand.Rand) {
	var late []*host
	if dice.IntN(2) == 0 {
		for _, i := range dice.Perm(len(h.hosts))[:1+dice.IntN(len(h.hosts))] {
			late = append(late, h.hosts[i])
			h.hosts[i].off = true
			h.hosts[i].PowerOff()
		}
	}
	h.createTenant("prod", h.count[cloudv1.RoleControlPlane], h.count[cloudv1.RoleWorker])
	h.logf("create %v", h.count)
	for _, m := range late {
		h.pass(time.Duration(dice.IntN(10000)) * time.Millisecond)
		h.logf("boot %s", m.name)
		m.off = false
		m.PowerOn()
	}
}

func (h *history) size() int { return h.count[cloudv1.RoleControlPlane] + h.count[cloudv1.RoleWorker] }

// addHosts registers new hardware, under names that make the order of allocation repeatable.
func (h *history) addHosts(n int) {
	for _, m := range h.addHardware(n, "") {
		host := &host{Machine: m, name: fmt.Sprintf("m%02d", len(h.hosts)), last: m.State()}
		h.hosts = append(h.hosts, host)
		h.update(func(tx store.Tx) error {
			object := &cloud.Machine{Spec: cloudv1.MachineSpec{ManagementAddress: at(m.Address())}}
			object.Name = host.name
			if err := tx.Claim(cloud.ClaimMachineAddress, object.Spec.ManagementAddress, object.Name); err != nil {
				return err
			}
			return cloud.Machines.Create(tx, object)
		})
	}
}

// hardwareOf returns the host that a machine object describes, or nil.
func (h *history) hardwareOf(m *cloud.Machine) *host {
	return cluster.Find(h.hosts, func(host *host) bool {
		if m.Status.Hardware.UUID == "" {
			return host.name == m.Name
		}
		return host.last.UUID == m.Status.Hardware.UUID
	})
}

// await checks the invariants until done returns true or the time is up, and returns the last result.
func (h *history) await(limit time.Duration, done func() bool) bool {
	h.Helper()
	for end := time.Now().Add(limit); ; <-time.After(100 * time.Millisecond) {
		if h.check(); done() {
			return true
		}
		if !time.Now().Before(end) {
			return false
		}
	}
}

func (h *history) pass(d time.Duration) {
	h.Helper()
	h.await(d, func() bool { return false })
}

// request makes a random request, and returns a stage that it takes machines through.
func (h *history) request(dice *rand.Rand, last bool) (stage string) {
	action, target := dice.IntN(9), dice.Uint32()
	s := h.snapshot("prod")
	if action >= 7 && len(s.Machines) == 0 {
		action = 0
	}
	switch {
	case last && dice.IntN(5) == 0:
		h.logf("delete the tenant")
		h.deleteTenant()
		return "resetting"
	case action <= 1:
		h.patchValue = fmt.Sprint("v", target)
		patch := pick(dice, "machine: {env: {HISTORY: %s}}", "machine: {nodeLabels: {history: %s}}") // The first needs a reboot.
		h.logf("patch "+patch, h.patchValue)
		h.updateSpec("prod", func(s *cloudv1.TenantSpec) {
			s.ConfigPatches = []cloudv1.InlinePatch{{Name: "history", Patch: fmt.Sprintf(patch, h.patchValue)}}
		})
		return "rebooting"
	case action == 2:
		h.talos = nextPatchRelease(h.talos)
		h.logf("upgrade to Talos %s", h.talos)
		h.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.TalosVersion = h.talos })
		return "upgrading"
	case action == 3:
		h.kubernetes = nextPatchRelease(h.kubernetes)
		h.logf("upgrade to Kubernetes %s", h.kubernetes)
		h.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.KubernetesVersion = h.kubernetes })
		return ""
	case action <= 5:
		return h.resize(cloudv1.RoleControlPlane, pick(dice, 1, 1, 2, 3, 3, 5))
	case action == 6:
		return h.resize(cloudv1.RoleWorker, dice.IntN(3))
	case action == 7:
		h.deleteMachine(s, s.Machines[target%uint32(len(s.Machines))], false)
		return "resetting"
	}
	h.update(func(tx store.Tx) error {
		m, err := cloud.Machines.Get(tx, s.Machines[target%uint32(len(s.Machines))].Name)
		if err != nil || cloud.CheckRestart(m) != nil || m.Spec.Restart.EndsBoot(m.Status.BootID) {
			return nil //nolint:nilerr // The API would reject or ignore the request.
		}
		h.logf("restart %s", m.Name)
		m.Spec.Restart = cloud.NewRestart(m, fmt.Sprint(target), time.Now())
		return cloud.Machines.Update(tx, m)
	})
	return "rebooting"
}

func nextPatchRelease(version string) string {
	i := strings.LastIndexByte(version, '.') + 1
	n, _ := strconv.Atoi(version[i:])
	return version[:i] + strconv.Itoa(n+1)
}

func (h *history) resize(role cloudv1.Role, count int) (stage string) {
	h.logf("scale %s from %d to %d", role, h.count[role], count)
	fewer := h.count[role] - count
	h.count[role], h.surplus[role] = count, h.surplus[role]+max(0, fewer)
	h.pair = h.pair || h.count[cloudv1.RoleControlPlane] == 2
	h.scale("prod", historyGroups[role], count)
	if fewer > 0 {
		return "resetting"
	}
	return "installing"
}

func (h *history) deleteTenant() {
	h.deleted = true
	h.delete(cloud.Tenants.Kind.Name, "prod")
}

// deleteMachine deletes m, unless the API would refuse.
func (h *history) deleteMachine(s *cluster.Snapshot, m *cloud.Machine, force bool) bool {
	if force {
		m.Annotations[cloudv1.AnnotationForceDelete] = "true"
	}
	if m.Status.Hardware.UUID == "" && !force || !cloud.DiscardsEtcd(s.Restore) && cloud.CheckMachineDeletion(m, s.Tenant, s.Machines) != nil || m.Deleting() && !force {
		return false
	}
	host := h.hardwareOf(m)
	h.logf("delete %s (force: %t)", host.name, force)
	host.deleted, host.forced = true, force
	if force {
		h.forceDelete(m)
	} else {
		h.editAndDelete(m, func(*cloud.Machine) {})
	}
	return true
}

// disturb causes a random fault once a machine is in the given stage, or at a random time if that is
// empty or is not reached. It strikes that machine more often than any other.
func (h *history) disturb(dice *rand.Rand, stage string) {
	var victim *host
	delay := time.Duration(dice.IntN(8000)) * time.Millisecond
	if stage != "" {
		h.await(20*time.Second, func() bool {
			victim = cluster.Find(h.hosts, func(m *host) bool {
				return m.last.Stage == stage || stage == "bootstrapped" && m.last.EtcdMember != ""
			})
			return victim != nil
		})
		delay = pick(dice, 0, 0, 300*time.Millisecond, time.Second)
	}
	h.pass(delay)
	other, third := pick(dice, h.hosts...), pick(dice, h.hosts...)
	if dice.IntN(3) == 0 || victim == nil {
		victim, other = other, third
	}
	fault := pick(dice, "power-cycle", "power-cycle", "outage", "power off", "kill", "kill", "blank", "corrupt", "corrupt", "swap", "swap", "crash")
	h.logf("%s: %s, which is %s", fault, victim.name, victim.last.Stage)
	if fault == "crash" {
		h.crash()
		return
	}
	for _, m := range h.hosts {
		if m.otherFailedAt = time.Now(); slices.Contains([]string{"rebooting", "upgrading", "resetting"}, m.last.Stage) {
			m.excusedBoot = m.last.Boots
		}
	}
	switch fault {
	case "power-cycle":
		victim.PowerCycle()
	case "outage": // of the server and all machines
		for _, m := range h.hosts {
			m.PowerCycle()
		}
		h.crash()
	case "power off", "kill":
		victim.off, victim.dead = true, victim.dead || fault == "kill"
		victim.PowerOff()
	case "blank":
		victim.BlankDisk()
		h.cure(victim)
	case "corrupt":
		if victim.last.EtcdMember != "" {
			victim.sick = true
			h.must(victim.Inject(talosim.Fault{Kind: talosim.CorruptEtcd}))
		}
	case "swap":
		h.logf("with %s", other.name)
		h.swap(victim, other)
	}
}

// swap exchanges two leases. A machine that is off takes its new one when it boots.
func (h *history) swap(a, b *host) {
	if a != b {
		h.must(h.sim.ChangeLeases(map[netip.Addr]netip.Addr{a.Lease(): b.Lease(), b.Lease(): a.Lease()}))
	}
}

func (h *history) cure(m *host) {
	m.sick = false
	h.must(m.Clear(talosim.CorruptEtcd))
}

func (h *history) must(err error) {
	h.Helper()
	if err != nil {
		h.Fatal(err)
	}
}
