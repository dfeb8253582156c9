//go:build integration && soak

package controller

import (
	"errors"
	"maps"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	cloudapi "freehold.dev/freehold/internal/cloud/api"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/testkit"
)

// historyServer runs all controllers on a database that can be replaced.
type historyServer struct {
	*fixture
	dir         string // of the database
	applier     *fakeApplier
	controllers *Controllers
	stop        func()
}

func newHistoryServer(t *testing.T) *historyServer {
	s := &historyServer{fixture: newFixture(t)}
	s.open(t.TempDir())
	s.applier = newFakeApplier(s.fixture, 0)
	s.applier.mayTimeOut = true
	s.start()
	return s
}

func (s *historyServer) open(dir string) {
	s.dir = dir
	s.store = testkit.StoreIn(s.t, dir, append(cloud.Kinds(), differences.Type.Kind)...)
}

func (s *historyServer) start() {
	config := s.config(s.applier)
	config.Timing.MachineTimeout = 2 * time.Minute
	config.Timing.UnreachableAfter = 15 * time.Second
	config.Timing.FastProbeInterval = 2 * time.Second // Polling is the largest cost of a history.
	s.applier.mu.Lock()
	defer s.applier.mu.Unlock()
	s.applier.manager = reconcile.New(s.store, nil, nil)
	controllers, all := build(s.applier.manager, config)
	s.t.Cleanup(controllers.Close)
	stopControllers := runControllers(s.t, s.applier.manager, all...)
	s.controllers = controllers
	s.stop = func() {
		stopControllers()
		controllers.Close()
	}
}

func (s *historyServer) restart() {
	s.stop()
	s.start()
}

// name records the machines that a preview says will be wiped.
func (h *history) name(consequences []meta.Consequence) {
	s := h.snapshot("prod")
	for _, c := range consequences {
		m := s.Machine(c.Name)
		if c.Kind != "Machine" || c.Effect != meta.EffectWipe || m == nil {
			continue
		}
		h.logf("the preview names %s", c.Name)
		if m.Status.Hardware.UUID == "" {
			h.namedUnseen[m.Name] = true
			continue
		}
		host := h.hardwareOf(m)
		host.named = true
		host.wiped = false
	}
}

// scaleAfterPreview sends a dry run and then the change, through the API's definition of a node group.
func (h *history) scaleAfterPreview(group string, count int) {
	h.Helper()
	groups := cloudapi.NodeGroups(cloud.Rules{}, h.server.controllers).(*resource.Definition[cloudv1.NodeGroupSpec, cloudv1.NodeGroupStatus])
	groups.Validate = nil // These two generate configurations, which is slow.
	groups.Snapshot = nil
	synctest.Wait()
	for _, dryRun := range []bool{true, false} {
		request := resource.Request{Parent: "prod", Name: group, DryRun: dryRun}
		g := groups.Render(h.snapshot("prod").Group(group))
		g.Spec.Count = count
		result, err := groups.Update(h.Context(), h.store, request, &g)
		h.must(err)
		if dryRun {
			h.name(result.Object.DryRun.Consequences)
		}
	}
	if h.accepted {
		h.adoptSpec() // There may be other groups with the same role.
	}
}

func (h *history) deleteTenant() {
	h.note("request: delete the tenant")
	synctest.Wait()
	var consequences []meta.Consequence
	h.must(h.store.View(h.Context(), func(r store.Reader) (err error) {
		consequences, err = cloudapi.Machines(cloud.Rules{}, nil).Cascade(r, resource.Losses{{Kind: "Tenant", Name: "prod"}})
		return err
	}))
	h.name(consequences)
	h.deleted = true
	h.delete(cloud.Tenants.Kind.Name, "prod")
}

// deleteMachine deletes m after a dry run, and reports whether the API accepted that.
func (h *history) deleteMachine(m *cloud.Machine, force bool) bool {
	h.Helper()
	if !force && (m.Status.Hardware.UUID == "" || m.Deleting()) {
		return false
	}
	synctest.Wait()
	for _, dryRun := range []bool{true, false} {
		request := resource.Request{Parent: "prod", Name: m.Name, DryRun: dryRun, Flags: map[string]bool{resource.FlagForce: force}}
		result, err := cloudapi.Machines(cloud.Rules{}, nil).Delete(h.Context(), h.store, request)
		if errors.As(err, new(*rest.Problem)) || errors.Is(err, store.ErrNotFound) {
			return false
		}
		h.must(err)
		if dryRun {
			h.name(result.Object.DryRun.Consequences)
		}
	}
	host := h.hardwareOf(m)
	h.note("request: delete a machine, force: ", force)
	h.logf("delete %s (force: %t)", host.name, force)
	host.deleted = true
	host.forced = force
	return true
}

// historyBackup is a copy of the database, which includes the OpenTofu state.
type historyBackup struct {
	dir     string
	state   map[string]fakeMachine
	deleted map[*host]bool
}

// backUp copies the database. It returns nil before the cluster has formed, and during a long apply.
func (h *history) backUp() *historyBackup {
	idle := func() bool {
		synctest.Wait()
		return h.deleted || h.snapshot("prod").Apply.Run == nil
	}
	if !h.formed || !h.await(5*time.Second, idle) || h.deleted {
		return nil
	}
	h.logf("back up the database")
	state := h.server.applier.states[h.snapshot("prod").Tenant.UID]
	b := &historyBackup{dir: h.TempDir(), state: maps.Clone(state.machines), deleted: map[*host]bool{}}
	h.must(sqlite.Snapshot(h.Context(), filepath.Join(h.server.dir, "store.db"), filepath.Join(b.dir, "store.db")))
	for _, m := range h.hosts {
		b.deleted[m] = m.deleted
	}
	return b
}

// restoreDatabase restarts the server on a backup. The user usually resolves the difference at once.
func (h *history) restoreDatabase(dice *rand.Rand, b *historyBackup) {
	h.note("restore of the database")
	h.logf("restore the database")
	server, uid := h.server, h.snapshot("prod").Tenant.UID
	server.stop()
	h.must(server.applier.Interrupt(h.Context(), uid))
	server.applier.running.Wait()
	server.applier.states[uid].machines = b.state
	server.open(b.dir)
	h.store = server.store
	server.start()

	h.databaseRestored = true
	h.disturbedAt = time.Now()
	h.patchValue = ""
	for _, m := range h.hosts {
		m.deleted = b.deleted[m]
		m.wiped = false // The database may lack that wipe, and reinstall the machine before it removes it again.
	}
	h.adoptSpec()
	if dice.IntN(4) > 0 && h.await(10*time.Second, func() bool { return len(h.differences()) > 0 }) {
		h.resolveDifference(dice)
	}
}

// adoptSpec makes the stored spec what the user wants, after a restore or an Accept has changed it.
func (h *history) adoptSpec() {
	s := h.snapshot("prod")
	if s == nil {
		return
	}
	h.talos = s.Tenant.Spec.TalosVersion
	h.kubernetes = s.Tenant.Spec.KubernetesVersion
	for role := range h.count {
		h.count[role] = s.Desired(role)
	}
	h.pair = h.pair || h.count[cloudv1.RoleControlPlane] == 2
	for _, m := range s.Machines {
		h.hardwareOf(m).deleted = m.Deleting()
	}
}

// resume unpauses a tenant that an Accept has left paused. It previews no wipes, so none is allowed.
func (h *history) resume() {
	h.note("request: resume")
	h.logf("resume")
	h.setPaused(false)
}

func (h *history) differences() (list []*differences.Difference) {
	h.must(h.store.View(h.Context(), func(r store.Reader) (err error) {
		list, _, err = differences.Type.List(r, store.Query{})
		return err
	}))
	return list
}

// resolveDifference chooses one of the possible resolutions of a difference, and reports whether there
// was any. If Accept is refused, the user first starts the machines that are off.
func (h *history) resolveDifference(dice *rand.Rand) bool {
	synctest.Wait()
	for _, d := range h.differences() {
		finding := d.Status.Finding
		possible := slices.DeleteFunc([]meta.Resolution{meta.ResolutionAccept, meta.ResolutionEnforce}, func(r meta.Resolution) bool {
			return finding.Outcome(r).Refusal != ""
		})
		if refusal := finding.Accept.Refusal; refusal != "" {
			h.logf("%s cannot be accepted: %s", finding.Object, refusal)
			if h.powerOnAny() {
				return true
			}
		}
		if len(possible) == 0 || d.Spec.Resolution != "" {
			h.logf("%s cannot be resolved: %+v", finding.Object, finding)
			continue
		}
		resolution := pick(dice, possible[0], pick(dice, possible...)) // Favor Accept, which is often refused.
		h.note("difference: ", finding.Object.Kind, " ", finding.Type, ", ", resolution)
		h.logf("%s %s: %+v %+v", resolution, finding.Object, finding.Fields, finding.Outcome(resolution))
		h.name(finding.Outcome(resolution).Consequences)
		d.Spec.Resolution = resolution
		h.update(func(tx store.Tx) error { return differences.Type.Update(tx, d) })
		h.await(15*time.Second, func() bool {
			return !slices.ContainsFunc(h.differences(), func(other *differences.Difference) bool { return other.Spec.Resolution != "" })
		})
		h.disturbedAt = time.Now()
		h.accepted = h.accepted || resolution == meta.ResolutionAccept
		s := h.snapshot("prod")
		h.abandoned = h.abandoned || s == nil || cloud.KeepsCluster(s.Tenant)
		h.deleted = h.deleted || h.abandoned
		h.adoptSpec()
		return true
	}
	return false
}

// powerOnAny starts a machine that is off but not dead, and reports whether there was one.
func (h *history) powerOnAny() bool {
	for _, m := range h.hosts {
		if m.off && !m.dead {
			h.logf("power on %s", m.name)
			m.off = false
			m.PowerOn()
			return true
		}
	}
	return false
}
