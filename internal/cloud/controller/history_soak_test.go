//go:build integration && soak

//soak:part tenants

package controller

import (
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/bubble"
)

var (
	histories      = flag.Int("histories", 50, "number of random histories to run")
	firstHistory   = flag.Int("first-history", 0, "seed of the first random history")
	historyWorkers = flag.Int("history-workers", runtime.NumCPU(), "number of processes that share the random histories")
	historyEvents  = flag.String("history-events", "", "file to which a worker process writes its event counts")
)

// TestRandomHistories mixes a user's requests with hardware faults, server restarts and restores of an
// older database, and then has the user follow the tenant's conditions until it is as specified. See
// [history.check] for what must hold throughout. With -v, it lists how often each kind of event occurred.
//
// A subtest's name is its seed, which determines the requests and faults. The controllers' jitter and
// scheduling vary, so repeat a failure with -first-history SEED -histories 1 -test.count 10.
func TestRandomHistories(t *testing.T) {
	events := map[string]int{}
	if workers := min(*historyWorkers, *histories); workers > 1 {
		runHistoryWorkers(t, workers, events)
	} else {
		runHistories(t, events)
	}
	if *historyEvents != "" {
		text, _ := json.Marshal(events)
		if err := os.WriteFile(*historyEvents, text, 0o600); err != nil {
			t.Error(err)
		}
		return
	}
	var table strings.Builder
	for _, event := range slices.Sorted(maps.Keys(events)) {
		fmt.Fprintf(&table, "\n%6d %s", events[event], event)
	}
	t.Logf("events:%s", &table)
}

func runHistories(t *testing.T, events map[string]int) {
	defer debug.SetGCPercent(debug.SetGCPercent(800)) // The heap is small, and most of it is short-lived.
	for seed := *firstHistory; seed < *firstHistory+*histories; seed++ {
		t.Run(strconv.Itoa(seed), func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				h := newHistory(t, uint64(seed), events)
				if v := h.violationOf(h.run); v != "" {
					t.Fatal(v)
				}
				h.note("history passed")
			})
		})
	}
}

// runHistoryWorkers divides the seeds among copies of this process, because bubbles cannot run in parallel.
func runHistoryWorkers(t *testing.T, workers int, events map[string]int) {
	files := make([]string, workers)
	var running sync.WaitGroup
	for i := range workers {
		first, end := *firstHistory+*histories*i/workers, *firstHistory+*histories*(i+1)/workers
		files[i] = filepath.Join(t.TempDir(), "events")
		cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestRandomHistories$", "-history-workers=1",
			fmt.Sprint("-first-history=", first), fmt.Sprint("-histories=", end-first), "-history-events="+files[i])
		cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
		running.Go(func() {
			if out, err := cmd.CombinedOutput(); err != nil {
				t.Errorf("seeds %d to %d: %v\n%s", first, end-1, err, out)
			}
		})
	}
	running.Wait()
	for _, file := range files {
		var counts map[string]int
		text, err := os.ReadFile(file)
		if err == nil {
			err = json.Unmarshal(text, &counts)
		}
		if err != nil {
			t.Error(err)
		}
		for event, n := range counts {
			events[event] += n
		}
	}
}

// history is one tenant, "prod", with its user and its hardware.
type history struct {
	*env
	server *historyServer
	seed   uint64
	hosts  []*host
	events map[string]int

	// What the user has asked for.
	count             map[cloudv1.Role]int
	talos, kubernetes string
	patchValue        string
	deleted           bool
	restores          int // of etcd
	databaseRestored  bool
	accepted          bool            // a difference, which may have added groups, versions and patches that override the tenant's
	abandoned         bool            // the tenant was deleted without resetting its machines
	namedUnseen       map[string]bool // machine objects that a preview named before their hardware was known
	budget            *budget         // the pod that must not be disrupted, or nil

	// What the oracles have concluded from that, and from the simulator.
	disturbedAt     time.Time // of the last fault or restore of the database
	formedCheckedAt time.Time
	pair            bool // the control plane has had to make do with two members
	formed          bool // the user has seen a working control plane
	dataLost        bool // no disk holds its data any longer
}

// host is a simulated machine and what has happened to it.
type host struct {
	*talosim.Machine
	name                        string
	last                        talosim.State
	role                        cloudv1.Role // in its most recent configuration
	voters                      int          // in its etcd cluster when it last had one
	off, dead                   bool         // dead is off for good
	sick                        bool
	deleted                     bool      // by the user
	forced                      bool      // deleted with force
	named                       bool      // a preview has said that it will be wiped
	wiped                       bool      // since it was last named or configured
	talosFloor, kubernetesFloor string    // the latest requested versions that this installation has run
	readySince, stoppedAt       time.Time // stoppedAt is set while it recovers from a reboot or reset that was requested
	excusedBoot                 int       // another member failed while this boot was already ending
	otherFailedAt               time.Time // when another machine last failed
}

var historyGroups = map[cloudv1.Role]string{cloudv1.RoleControlPlane: "cp", cloudv1.RoleWorker: "w"}

func newHistory(t *testing.T, seed uint64, events map[string]int) *history {
	server := newHistoryServer(t)
	return &history{
		env: &env{
			T: t, store: server.store, sim: server.sim, access: access.NewCache(server.applier, server.dialer),
			crash: server.restart, timeout: virtualTimeout,
		},
		server: server, seed: seed, events: events, talos: "1.12.6", kubernetes: "1.35.0", namedUnseen: map[string]bool{},
	}
}

// note counts an event.
func (h *history) note(event ...any) { h.events[fmt.Sprint(event...)]++ }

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
	// Half of the histories copy the database, and restore it after the same or a later request.
	backups := h.dice(-2)
	backupRound := 1 + backups.IntN(2*rounds)
	restoreRound := min(rounds, backupRound+backups.IntN(2))
	var backup *historyBackup
	for round := 1; round <= rounds; round++ {
		dice := h.dice(round)
		if dice.IntN(4) > 0 || round == backupRound {
			h.await(45*time.Second, h.isSettled)
		}
		backupFirst := backups.IntN(3) > 0
		if round == backupRound && backupFirst {
			backup = h.backUp()
		}
		h.obstruct(h.dice(100 + round))
		if dice.IntN(3) == 0 {
			h.disturb(dice, "")
			h.pass(time.Duration(dice.IntN(5000)) * time.Millisecond)
		}
		if h.deleted {
			break
		}
		stage := h.request(dice, round == rounds)
		if round == backupRound && !backupFirst {
			h.pass(time.Duration(backups.IntN(8000)) * time.Millisecond)
			backup = h.backUp()
		}
		for range dice.IntN(3) {
			h.disturb(dice, pick(dice, stage, stage, ""))
		}
		if round == restoreRound && backup != nil && !h.deleted {
			h.await(time.Duration(3+backups.IntN(40))*time.Second, h.isSettled)
			h.restoreDatabase(backups, backup)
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
	h.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Drain.TimeoutSeconds = 10 })
	h.logf("create %v", h.count)
	for _, m := range late {
		h.note("fault: late boot")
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
	if len(s.Tenant.Status.Halts) > 0 {
		h.note("request during a halt")
	}
	switch {
	case last && dice.IntN(5) == 0:
		h.logf("delete the tenant")
		h.deleteTenant()
		return "resetting"
	case action <= 1:
		h.note("request: patch")
		h.patchValue = fmt.Sprint("v", target)
		patch := pick(dice, "machine: {env: {HISTORY: %s}}", "machine: {nodeLabels: {history: %s}}") // The first needs a reboot.
		h.logf("patch "+patch, h.patchValue)
		h.updateSpec("prod", func(s *cloudv1.TenantSpec) {
			s.ConfigPatches = []cloudv1.InlinePatch{{Name: "history", Patch: fmt.Sprintf(patch, h.patchValue)}}
		})
		return "rebooting"
	case action == 2:
		h.upgradeTalos()
		return "upgrading"
	case action == 3:
		h.note("request: upgrade Kubernetes")
		h.kubernetes = nextPatchRelease(h.kubernetes)
		h.logf("upgrade to Kubernetes %s", h.kubernetes)
		h.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.KubernetesVersion = h.kubernetes })
		return ""
	case action <= 5:
		return h.resize(cloudv1.RoleControlPlane, pick(dice, 1, 1, 2, 3, 3, 5))
	case action == 6:
		return h.resize(cloudv1.RoleWorker, dice.IntN(3))
	case action == 7:
		h.deleteMachine(s.Machines[target%uint32(len(s.Machines))], false)
		return "resetting"
	}
	h.update(func(tx store.Tx) error {
		m, err := cloud.Machines.Get(tx, s.Machines[target%uint32(len(s.Machines))].Name)
		if err != nil || cloud.CheckRestart(m) != nil || m.Spec.Restart.EndsBoot(m.Status.BootID) {
			return nil //nolint:nilerr // The API would reject or ignore the request.
		}
		h.note("request: restart")
		h.logf("restart %s", m.Name)
		m.Spec.Restart = cloud.NewRestart(m, fmt.Sprint(target), time.Now())
		return cloud.Machines.Update(tx, m)
	})
	return "rebooting"
}

func (h *history) upgradeTalos() {
	h.note("request: upgrade Talos")
	h.talos = nextPatchRelease(h.talos)
	h.logf("upgrade to Talos %s", h.talos)
	h.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.TalosVersion = h.talos })
}

func nextPatchRelease(version string) string {
	i := strings.LastIndexByte(version, '.') + 1
	n, _ := strconv.Atoi(version[i:])
	return version[:i] + strconv.Itoa(n+1)
}

func (h *history) resize(role cloudv1.Role, count int) (stage string) {
	h.logf("scale %s from %d to %d", role, h.count[role], count)
	fewer := h.count[role] - count
	h.note("request: scale ", role)
	h.count[role] = count
	h.pair = h.pair || h.count[cloudv1.RoleControlPlane] == 2
	h.scaleAfterPreview(historyGroups[role], count)
	if fewer > 0 {
		return "resetting"
	}
	return "installing"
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
	h.note("fault: ", fault)
	h.disturbedAt = time.Now()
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
