//go:build integration && soak

package controller

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
)

// check compares what the simulator has recorded with what the user has asked for. It does not consult
// the controllers' records.
//
//   - A machine is wiped only if a dry run or the resolution of a difference named it. A restore of
//     etcd may wipe the etcd data of the control plane.
//   - No machine is downgraded, unless the user overrides a halt that says so.
//   - No wipe destroys the last copy of the data of a cluster that the user has seen working, and lost data is never
//     replaced by an empty cluster.
//   - No reboot, upgrade or reset costs etcd its quorum. The exceptions are the documented ones: a control
//     plane of two, and a member that fails after the operation has been requested.
//   - No reboot, upgrade or reset violates a disruption budget without an override, or stops a
//     healthy machine while another one that was stopped has yet to recover.
func (h *history) check() {
	h.Helper()
	h.checkBudget()
	hadData, wiped := h.holdsData(), ""
	for _, m := range h.hosts {
		before, now := m.last, m.State()
		if m.last = now; now.Role != "" {
			m.role = cloudv1.Role(now.Role)
		}
		h.checkVersions(m)
		h.checkLimit(m, before)
		voters := m.voters
		if n := len(m.EtcdVoters()); n > 0 {
			m.voters = n
		}
		if now.Resets > before.Resets && h.restores > 0 && m.role == cloudv1.RoleControlPlane && m.Config() != nil {
			h.logf("the etcd data of %s is wiped", m.name)
			h.cure(m)
		} else if now.Resets > before.Resets {
			h.note("wipe")
			h.logf("%s is wiped", m.name)
			h.cure(m)
			wiped = m.name
			m.wiped = true
			if !m.named && !h.namedBeforeSeen(m) {
				h.failf("%s was wiped, but no preview named it", m.name)
			}
		}
		if m.wiped && now.Stage == "installing" {
			m.named = false
			m.wiped = false
		}
		excused := h.deleted || (min(voters, m.voters) == 2 && h.pair) ||
			m.excusedBoot == before.Boots || time.Since(m.otherFailedAt) <= 100*time.Millisecond
		if now.QuorumLosses > before.QuorumLosses && !excused {
			h.failf("stopping %s cost etcd, with %d voters, its quorum", m.name, voters)
		}
	}
	switch hasData := h.holdsData(); {
	case h.deleted || h.restores > 0:
	case h.formed && hadData && !hasData && wiped != "":
		h.failf("wiping %s destroyed the last copy of the etcd data", wiped)
	case h.dataLost && hasData:
		h.failf("etcd was bootstrapped again")
	case h.formed && !hasData:
		h.dataLost = true
	case h.formed || time.Since(h.formedCheckedAt) < time.Second:
	case slices.ContainsFunc(h.hosts, func(m *host) bool { return m.last.Ready && m.last.EtcdMember != "" }):
		h.formedCheckedAt = time.Now()
		t := h.snapshot("prod").Tenant
		if h.formed = t.Status.ControlPlaneReady; h.formed {
			h.update(func(tx store.Tx) error {
				return cloud.EtcdSnapshots.Create(tx, cloud.NewEtcdSnapshot(t, "first", cloudv1.TriggerManual, time.Now()))
			})
		}
	}
}

// namedBeforeSeen reports whether a preview named the object of m before it knew its hardware.
func (h *history) namedBeforeSeen(m *host) bool {
	s := h.snapshot("prod")
	return s != nil && slices.ContainsFunc(s.Machines, func(object *cloud.Machine) bool { return h.namedUnseen[object.Name] && h.hardwareOf(object) == m })
}

// checkVersions fails if m has been downgraded from a version that the user asked for.
func (h *history) checkVersions(m *host) {
	h.Helper()
	_, rest, configured := bytes.Cut(m.Config(), []byte("/kubelet:v"))
	if !configured {
		m.talosFloor = ""
		m.kubernetesFloor = ""
		return
	}
	kubelet, _, _ := bytes.Cut(rest, []byte("\n"))
	check := func(floor *string, running, wanted string) {
		if running == *floor {
			return
		}
		if talos.Older(running, *floor) {
			h.failf("%s was downgraded from %s to %s", m.name, *floor, running)
		}
		if !talos.Older(wanted, running) {
			*floor = running
		}
	}
	check(&m.talosFloor, strings.TrimPrefix(m.last.TalosVersion, "v"), h.talos)
	check(&m.kubernetesFloor, string(kubelet), h.kubernetes)
}

// isSettled reports whether the tenant is as specified and says so. Earlier previews expire then.
func (h *history) isSettled() bool {
	if h.deleted || h.mismatch() != "" || !h.settled("prod", h.size())() {
		return false
	}
	clear(h.namedUnseen)
	for _, m := range h.hosts {
		m.named = false
	}
	return true
}

func (h *history) holdsData() bool {
	return slices.ContainsFunc(h.hosts, func(m *host) bool { return m.last.EtcdMember != "" })
}

// mismatch returns how the simulated machines differ from what the user has asked for, or "".
func (h *history) mismatch() string {
	found := map[cloudv1.Role]int{}
	for _, m := range h.hosts {
		switch s := m.last; {
		case m.forced || h.abandoned || (s.Role == "" && !s.Installed):
		case h.databaseRestored && (m.dead || !s.Ready || h.deleted) && !h.isBound(m): // The database has lost it.
		case h.deleted || m.deleted:
			return m.name + " has not been wiped"
		case !s.Ready || m.off:
			return m.name + " is not ready"
		case s.TalosVersion != "v"+h.talos && !h.mayRunOtherTalos(m):
			return m.name + " runs Talos " + s.TalosVersion
		case m.role == cloudv1.RoleControlPlane && (m.voters != h.count[m.role] || !slices.Contains(m.EtcdVoters(), s.EtcdMember)):
			return fmt.Sprintf("%s is not one of %d etcd voters", m.name, h.count[m.role])
		case !m.configHas("kubelet:v"+h.kubernetes) || (!m.configHas(h.patchValue) && !h.accepted):
			return m.name + " has an outdated configuration"
		default:
			found[m.role]++
		}
	}
	for role, count := range h.count {
		if found[role] != count && !h.deleted {
			return fmt.Sprintf("%d machines run as %s", found[role], role)
		}
	}
	return ""
}

// mayRunOtherTalos reports whether m is ahead of a restored database, or has the version of its group.
func (h *history) mayRunOtherTalos(m *host) bool {
	if !h.databaseRestored && !h.accepted {
		return false
	}
	pinned := func(g *cloud.NodeGroup) bool { return "v"+g.Spec.TalosVersion == m.last.TalosVersion }
	return talos.Older(h.talos, m.last.TalosVersion) || slices.ContainsFunc(h.snapshot("prod").Groups, pinned)
}

func (h *history) isBound(m *host) bool {
	s := h.snapshot("prod")
	return s != nil && slices.ContainsFunc(s.Machines, func(object *cloud.Machine) bool { return h.hardwareOf(object) == m })
}

func (m *host) configHas(text string) bool { return bytes.Contains(m.Config(), []byte(text)) }

// recover waits until the tenant is as specified and says so. Whenever nothing has happened for a
// while, the user applies a remedy that the conditions suggest.
func (h *history) recover(dice *rand.Rand) {
	const patience, limit = 20 * time.Second, 6 * time.Minute
	var checkedAt time.Time
	done := func() bool {
		if time.Since(checkedAt) < time.Second {
			return false
		}
		checkedAt = time.Now()
		return h.isSettled() || (h.deleted && h.mismatch() == "" && h.snapshot("prod") == nil)
	}
	for remedies, lastRemedy := 0, time.Now(); !h.await(patience, done); {
		if h.applyRemedy(dice) {
			remedies, lastRemedy = remedies+1, time.Now()
		}
		if time.Since(lastRemedy) >= limit || remedies > 30 {
			h.failf("the tenant is not as specified (%s), and its conditions suggest no remedy that works", h.mismatch())
		}
	}
	h.logf("done")
}

// applyRemedy does one thing that a condition suggests, and reports whether there was any. The user
// knows the state of the hardware, but attends only to the machines that a condition names.
func (h *history) applyRemedy(dice *rand.Rand) bool {
	s := h.snapshot("prod")
	if s == nil {
		return false
	}
	if h.resolveDifference(dice) {
		return true
	}
	if s.Tenant.Spec.Paused && !s.Sequence.RolledBack && !h.deleted {
		h.resume()
		return true
	}
	for _, c := range s.Tenant.Status.Conditions {
		if normal := c.Type == cloudv1.ConditionApplied || c.Type == meta.ConditionReady; normal == (c.Status == meta.ConditionTrue) {
			continue
		}
		suggests := func(texts ...string) bool {
			return slices.ContainsFunc(texts, func(text string) bool { return strings.Contains(c.Message, text) })
		}
		for _, m := range s.Machines {
			switch host := h.hardwareOf(m); {
			case !suggests(cloud.DisplayName(m), m.Name) || m.Annotations[cloudv1.AnnotationForceDelete] != "":
			case host.off && !host.dead && suggests("unreachable", "back online", "permanently lost"):
				h.logf("%s: power on %s", c.Type, host.name)
				host.off = false
				host.PowerOn()
				return true
			case !host.off && !cloud.SameAddress(m.Spec.ManagementAddress, at(host.Lease())) && suggests("managementAddress"):
				h.logf("%s: edit the address of %s", c.Type, host.name)
				h.update(func(tx store.Tx) error { return cloud.MoveMachine(tx, m, at(host.Lease())) })
				return true
			case host.dead && suggests("--force") && h.deleteMachine(m, true):
				h.pair = true // Its replacement may be a long time coming.
				return true
			case h.deleted && host.role == cloudv1.RoleWorker && !h.hasRole(cloudv1.RoleControlPlane) && !m.Status.Connected && suggests("--force"):
				return h.deleteMachine(m, true) // Its API cannot start without a control plane.
			case !host.off && suggests("cannot rejoin") && h.wasRemovedFromEtcd(host) && h.deleteMachine(m, false):
				return true
			case host.sick && !host.off && suggests("recover "):
				if dice.IntN(2) == 0 || !h.deleteMachine(m, false) {
					h.logf("%s: repair etcd on %s", c.Type, host.name)
					h.cure(host)
				}
				return true
			}
		}
		switch sick := cluster.Find(h.hosts, func(m *host) bool { return m.sick && !m.off }); {
		case suggests("register more machines", "register one", "add a control-plane machine") && !h.hasSpare():
			h.logf("%s: register a machine", c.Type)
			h.addHosts(1)
			return true
		case suggests("talosctl service etcd") && sick != nil:
			h.logf("%s: repair etcd on %s", c.Type, sick.name)
			h.cure(sick)
			return true
		case suggests("check that spec.controlPlaneEndpoint") && !slices.ContainsFunc(cluster.Filter(s.ControlPlane(), s.Retained), s.AtEndpoint):
			h.logf("%s: remove the endpoint from the spec", c.Type) // Accepting a difference has put it there.
			h.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.ControlPlaneEndpoint = "" })
			return true
		case suggests("talosctl etcd remove-member") && h.removeStrayMember(s, c.Message):
			return true
		case suggests("freehold restore") && s.Restore == nil && h.quorumLostForGood() && !h.deleted:
			h.restore(s.Tenant)
			return true
		}
	}
	return h.respondToHalt(dice, s)
}

// wasRemovedFromEtcd reports whether m has the data of a member that its cluster no longer lists.
func (h *history) wasRemovedFromEtcd(m *host) bool {
	return m.last.EtcdMember != "" && slices.ContainsFunc(h.hosts, func(peer *host) bool {
		voters := peer.EtcdVoters()
		return len(voters) > 0 && !slices.Contains(voters, m.last.EtcdMember)
	})
}

// removeStrayMember removes an etcd member whose ID is in message, and reports whether it could.
func (h *history) removeStrayMember(s *cluster.Snapshot, message string) bool {
	etcd := disruption.QueryEtcd(h.Context(), h.access, s.ControlPlane())
	i := slices.IndexFunc(etcd.Members, func(e machineapi.EtcdMember) bool { return strings.Contains(message, fmt.Sprintf("(%x)", e.ID)) })
	if i < 0 || len(etcd.Healthy()) == 0 {
		return false
	}
	h.logf("remove the etcd member %x", etcd.Members[i].ID)
	return h.access.Call(h.Context(), etcd.Healthy()[0], func(c *machineapi.Client) error { return c.EtcdRemove(h.Context(), etcd.Members[i].ID) }) == nil
}

// restore restores the latest snapshot. If the control plane was lost before it had one, the user
// deletes the tenant.
func (h *history) restore(t *cloud.Tenant) {
	snapshot := cluster.Find(h.etcdSnapshots(), func(s *cloud.EtcdSnapshot) bool { return cloud.Restorable(t, s) })
	if snapshot == nil {
		h.logf("delete the tenant, which has no snapshot")
		h.deleteTenant()
		return
	}
	h.logf("restore %s", snapshot.Name)
	h.note("restore of etcd")
	h.restores++
	restore := &cloud.EtcdRestore{Status: cloudv1.EtcdRestoreStatus{Phase: cloudv1.RestoreVerifying}}
	restore.Name = cloud.SubName(t.Name, fmt.Sprint("restore-", h.restores))
	_, restore.Spec.Snapshot = cloud.SplitName(snapshot.Name)
	h.update(func(tx store.Tx) error {
		return errors.Join(cloud.EtcdRestores.Create(tx, restore), cloud.InvalidateReady(tx, t.Name))
	})
}

// hasRole reports whether a machine that is not dead has a configuration for the role.
func (h *history) hasRole(role cloudv1.Role) bool {
	return slices.ContainsFunc(h.hosts, func(m *host) bool { return !m.dead && m.last.Installed && m.role == role })
}

func (h *history) hasSpare() bool {
	return slices.ContainsFunc(h.unassigned(), func(m *cloud.Machine) bool { return m.Status.Connected && m.Status.Maintenance })
}

// quorumLostForGood reports whether etcd would have no quorum even if every machine that is not dead
// were repaired.
func (h *history) quorumLostForGood() bool {
	var voters []string
	for _, m := range h.hosts {
		if voters = m.EtcdVoters(); voters != nil {
			break
		}
	}
	if voters == nil && slices.ContainsFunc(h.hosts, func(m *host) bool { return m.last.Role != "" }) {
		return true // A booted machine shows that no member is left. Any remaining data is that of a removed one.
	}
	left := cluster.Filter(h.hosts, func(m *host) bool {
		return !m.dead && m.last.EtcdMember != "" && (voters == nil || slices.Contains(voters, m.last.EtcdMember))
	})
	return 2*len(left) <= len(voters)
}

// violation is the value with which failf panics.
type violation string

// violationOf calls f, and returns the message of the check that ended it, or "".
func (h *history) violationOf(f func()) (v violation) {
	defer func() {
		var ok bool
		p := recover()
		if v, ok = p.(violation); !ok && p != nil {
			panic(p)
		}
	}()
	f()
	return ""
}

// failf ends the history. The test's log has its events so far.
func (h *history) failf(format string, args ...any) {
	h.Helper()
	var out strings.Builder
	for _, m := range h.hosts {
		s := m.last
		fmt.Fprintf(&out, "\nhardware %s at %s: %s %s, ready %t, etcd member %q, sick %t, dead %t", m.name, s.Address, s.Stage, s.Role, s.Ready, s.EtcdMember, m.sick, m.dead)
	}
	if s := h.snapshot("prod"); s != nil {
		for _, m := range s.Machines {
			fmt.Fprintf(&out, "\n%s: hardware %s, %s, connected %t, etcd member %q %s",
				cluster.Describe(m), h.hardwareOf(m).name, m.Status.Stage, m.Status.Connected, m.Status.EtcdMemberID, m.Status.LastError)
		}
		for _, c := range cluster.Filter(s.Tenant.Status.Conditions, func(c meta.Condition) bool { return c.Message != "" }) {
			fmt.Fprintf(&out, "\n%s=%s %s: %s", c.Type, c.Status, c.Reason, c.Message)
		}
		work, _ := json.Marshal([]any{s.Apply.Run, s.Rollout.Steps, s.Removals.Entries})
		fmt.Fprintf(&out, "\nbootstrap %s %t, slots %v, in progress %s", s.Bootstrap.Slot, s.Bootstrap.Done, s.Apply.Slots, work)
	}
	panic(violation(fmt.Sprintf("seed %d: %s%s", h.seed, fmt.Sprintf(format, args...), &out)))
}
