package atlastest

import (
	"cmp"
	"crypto/ed25519"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"reflect"
	"slices"
	"strings"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
)

// How long a migration waits for its source, before and after it has locked the VM.
const lockTimeout, stepTimeout = time.Minute, 10 * time.Minute

// migration is a migration to a host.
type migration struct {
	metalv1.Migration
	spec                metalv1.MigrationSpec
	source, destination *Host
	// since is when the phase began, and contactAt when the source was last reached.
	since, contactAt time.Time
	failure          *metalv1.Fault
	// committed is set once the guest has moved.
	committed, aborted, force bool
}

// FailMigrations makes migrations to this host roll back with fault at the end of their copy,
// until it is called with nil.
func (h *Host) FailMigrations(fault *metalv1.Fault) {
	defer h.lock()()
	h.migrationFault = fault
}

// Migration returns a migration to this host, or nil.
func (h *Host) Migration(id string) *metalv1.Migration {
	defer h.lock()()
	if m := h.migrations[id]; m != nil {
		return new(m.Migration)
	}
	return nil
}

func (m *migration) enter(status metalv1.MigrationStatus, phase metalv1.MigrationPhase) {
	m.Status = status
	m.Phase = phase
	m.Error = m.failure
	m.since = time.Now()
	m.contactAt = time.Now()
}

func (m *migration) ended() bool {
	return m.Status != metalv1.MigrationRunning && m.Status != metalv1.MigrationReady
}

// copyOn returns the VM on h if the migration has locked it, or nil.
func (m *migration) copyOn(h *Host) *machine {
	if h != nil {
		if vm := h.vms[m.VirtualMachineID]; vm != nil && vm.lock != nil && vm.lock.ID == m.ID {
			return vm
		}
	}
	return nil
}

// advance takes the next step if it is due, and reports whether the migration has ended.
func (m *migration) advance() (ended bool) {
	if m.Status != metalv1.MigrationRunning || m.destination.halted() {
		return m.ended()
	}
	reachable := m.source != nil && !m.source.unreachable() && !m.destination.down
	if reachable {
		m.contactAt, m.Error = time.Now(), m.failure
	} else {
		m.Error = faultf(metalv1.CodeUnavailable, "transfer failed: the source is unreachable")
	}
	switch waited := time.Since(m.contactAt); {
	case m.Phase == metalv1.MigrationPreparing && reachable:
		if fault := m.prepare(); fault != nil {
			m.rollBack(fault)
		}
	case m.Phase == metalv1.MigrationCopying && reachable:
		m.transfer()
	case (m.Phase == metalv1.MigrationPreparing && waited >= lockTimeout) || (m.Phase == metalv1.MigrationCopying && waited >= stepTimeout):
		m.rollBack(m.Error)
	case m.Phase == metalv1.MigrationFinishing && (reachable || m.force):
		if reachable && m.copyOn(m.source) != nil {
			m.source.destroy(m.VirtualMachineID)
		}
		m.copyOn(m.destination).unlock()
		m.enter(metalv1.MigrationCompleted, "")
	case m.Phase == metalv1.MigrationRollback && (reachable || m.force || m.copyOn(m.source) == nil):
		if reachable {
			m.copyOn(m.source).unlock()
		}
		switch {
		case m.copyOn(m.destination) == nil:
		case m.committed && m.force: // keep the volumes, which the source may no longer have
			delete(m.destination.vms, m.VirtualMachineID)
		default:
			m.destination.destroy(m.VirtualMachineID)
		}
		m.enter(metalv1.MigrationFailed, "")
		if m.aborted {
			m.Status = metalv1.MigrationAborted
		}
	}
	return m.ended()
}

func (m *machine) unlock() {
	if m != nil {
		m.lock, m.held = nil, false
	}
}

// prepare locks the VM on the source and reserves capacity on the destination.
func (m *migration) prepare() *metalv1.Fault {
	from := m.source.vms[m.VirtualMachineID]
	if fault := cmp.Or(m.checkGrant(), from.checkMutable()); fault != nil {
		return faultf(fault.Code, "source: %s", fault.Message)
	}
	m.source.reconcile(from)
	if fault := cmp.Or(from.checkNotRestoring(), from.checkNoDiskMove()); fault != nil {
		fault.Reason = metalv1.ReasonSourceRefused
		return fault
	}
	from.exports, from.tracked = nil, nil
	to, resize := *from, m.spec.Resize
	to.restorePoints = slices.Clone(from.restorePoints)
	to.spec.CPUMillicores = cmp.Or(resize.CPUMillicores, to.spec.CPUMillicores)
	to.spec.MemoryMiB = cmp.Or(resize.MemoryMiB, to.spec.MemoryMiB)
	to.spec.DiskMiB = cmp.Or(resize.DiskMiB, to.spec.DiskMiB)
	if to.spec.DiskMiB < from.spec.DiskMiB {
		return faultf(metalv1.CodeInvalidRequest, "invalid request: resize.disk_mib: must be at least the current size")
	}
	if to.spec.Compute != from.spec.Compute || to.spec.DiskMiB != from.spec.DiskMiB {
		to.generation++
	}
	if from.observed.StartedAt == nil {
		m.Mode = metalv1.MigrationCold
	}
	if m.Mode == metalv1.MigrationCold {
		to.stop(metalv1.StateCreated)
	}
	to.admitted = false
	if fault := cmp.Or(m.destination.validate(to.id, to.spec), m.destination.fits(&to, to.memoryMiB(), to.hostMiB(to.spec.DiskMiB))); fault != nil {
		return fault
	}
	if fault := m.reserveVolumes(&to); fault != nil {
		return fault
	}
	to.admitted = true
	to.held = true
	to.observed.State = metalv1.StateCreated
	to.observed.Generation = 0
	from.lock = &metalv1.VMMigration{ID: m.ID, Role: metalv1.RoleSource}
	to.lock = &metalv1.VMMigration{ID: m.ID, Role: metalv1.RoleDestination}
	m.destination.vms[to.id] = &to
	m.source.sources[m.ID] = m
	m.enter(metalv1.MigrationRunning, metalv1.MigrationCopying)
	return nil
}

func (m *migration) checkGrant() *metalv1.Fault {
	if !m.source.region.RequireGrants {
		return nil
	}
	decode := func(s string) []byte {
		data, _ := base64.RawURLEncoding.DecodeString(s)
		return data
	}
	var claims struct {
		Migration, VM, Sub string
		Exp                int64
	}
	parts := strings.Split(m.spec.Grant, ".")
	wellFormed := len(parts) == 3 && json.Unmarshal(decode(parts[1]), &claims) == nil
	matches := claims.Migration == m.ID && claims.VM == m.VirtualMachineID && claims.Sub == m.destination.Name
	if wellFormed && matches && claims.Exp > time.Now().Unix() {
		for _, key := range m.source.synced().TrustedKeys {
			if ed25519.Verify(decode(key.X), []byte(parts[0]+"."+parts[1]), decode(parts[2])) {
				return nil
			}
		}
	}
	return faultf(metalv1.CodeForbidden, "the migration grant is invalid")
}

// transfer reports progress, and moves the guest once the copy is complete.
func (m *migration) transfer() {
	from, to := m.copyOn(m.source), m.copyOn(m.destination)
	if from == nil || to == nil {
		m.rollBack(faultf(metalv1.CodeConflict, "source: the migration has ended"))
		return
	}
	if !m.destination.openDisks(to) {
		return // it waits for a key
	}
	m.destination.evictOthersAtOwnAddress(to)
	for _, s := range m.source.sessions {
		if s.vm == from && !m.source.isServed(s) {
			return // the source cannot flush the disk
		}
	}
	t := metalv1.Transfer{Sequence: 1, StartedAt: m.since.UTC(), TotalMiB: from.spec.DiskMiB}
	if elapsed, total := time.Since(m.since), m.source.region.MigrationTime; elapsed < total {
		t.TransferredMiB = int64(float64(t.TotalMiB) * float64(elapsed) / float64(total))
		m.Transfers = []metalv1.Transfer{t}
		return
	}
	if fault := m.destination.migrationFault; fault != nil {
		m.rollBack(fault)
		return
	}
	t.TransferredMiB = t.TotalMiB
	t.Completed = true
	t.FinishedAt = new(time.Now().UTC())
	m.Transfers = []metalv1.Transfer{t}
	m.DowntimeMS = new(int64(85))
	m.committed = true
	m.copyVolumes(from)
	to.data, to.firmwareVars = from.data, from.firmwareVars
	to.tpmState = from.tpmState
	from.stop(metalv1.StateStopped)
	from.held = true
	to.held = false
	to.poweredOff = from.poweredOff
	m.destination.apply(to)
	m.enter(metalv1.MigrationReady, "")
}

// rollBack starts the rollback. If the guest has already moved, the destination's copy is stopped but
// kept until the source has taken the VM back.
func (m *migration) rollBack(failure *metalv1.Fault) {
	if to := m.copyOn(m.destination); to != nil && m.committed {
		to.stop(metalv1.StateStopped)
		to.held = true
	} else if to != nil {
		m.destination.destroy(to.id)
	}
	m.failure = failure
	m.enter(metalv1.MigrationRunning, metalv1.MigrationRollback)
}

func (h *Host) createMigration(req *http.Request, spec metalv1.MigrationSpec) (any, *metalv1.Fault) {
	id, vm := req.PathValue("id"), spec.VirtualMachineID
	spec.Mode = cmp.Or(spec.Mode, metalv1.MigrationCold)
	spec.Resize = cmp.Or(spec.Resize, &metalv1.Resize{})
	if spec.Mode != metalv1.MigrationCold && spec.Mode != metalv1.MigrationLive {
		return nil, faultf(metalv1.CodeInvalidRequest, "invalid request: mode: must be cold or live")
	}
	if m := h.migrations[id]; m != nil {
		m.spec.Grant = spec.Grant
		if !reflect.DeepEqual(m.spec, spec) {
			return nil, faultf(metalv1.CodeConflict, "migration %s already exists with a different request; use a new ID", id)
		}
		if m.Status != metalv1.MigrationFailed {
			return m.Migration, nil
		}
	}
	if h.vms[vm] != nil || slices.ContainsFunc(h.region.active, func(m *migration) bool { return m.destination == h && m.VirtualMachineID == vm }) {
		return nil, faultf(metalv1.CodeConflict, "virtual machine %s already exists on this host", vm)
	}
	if fault := h.fits(&machine{}, int64(spec.Resize.MemoryMiB), spec.Resize.DiskMiB); fault != nil {
		return nil, fault
	}
	m := &migration{ID: id, VirtualMachineID: vm, Mode: spec.Mode, Transfers: []metalv1.Transfer{}, spec: spec, destination: h}
	m.source = h.region.hostAt(spec.Source)
	m.enter(metalv1.MigrationRunning, metalv1.MigrationPreparing)
	h.migrations[id] = m
	h.region.active = append(h.region.active, m)
	return m.Migration, nil
}

// hostAt returns the host whose coordination API is at url, or nil.
func (r *Region) hostAt(url string) *Host {
	for _, h := range r.hosts {
		if url == fmt.Sprintf("https://%s:%d", h.Registration.Address, h.Registration.CoordinationPort) {
			return h
		}
	}
	return nil
}

func (h *Host) endMigration(req *http.Request, finish bool) (any, *metalv1.Fault) {
	id := req.PathValue("id")
	force := req.URL.Query().Get("force") == "true"
	m := h.migrations[id]
	if from := h.sources[id]; force && from != nil && (m == nil || m.ended()) {
		if from.committed && req.URL.Query().Get("keep_writes") == "true" {
			return nil, faultf(metalv1.CodeConflict, "the guest may have run on the destination")
		}
		return from.forceSource(finish)
	}
	if m == nil {
		return nil, faultf(metalv1.CodeNotFound, "migration not found")
	}
	canForce := force && m.committed && !m.ended()
	switch finished := m.Phase == metalv1.MigrationFinishing || m.Status == metalv1.MigrationCompleted; {
	case finish && finished:
	case finish && (m.Status == metalv1.MigrationReady || canForce):
		if to := m.copyOn(h); to != nil {
			to.held = false
		}
		m.aborted = false
		m.enter(metalv1.MigrationRunning, metalv1.MigrationFinishing)
	case finish:
		return nil, faultf(metalv1.CodeConflict, "cannot finish migration %s: it is %s, not ready", id, m.Status)
	case finished:
		return nil, faultf(metalv1.CodeConflict, "cannot abort migration %s: it was finished", id)
	case m.committed && !m.aborted && req.URL.Query().Get("keep_writes") == "true":
		return nil, faultf(metalv1.CodeConflict, "cannot abort migration %s without losing writes", id)
	case m.ended():
		m.aborted, m.Status = true, metalv1.MigrationAborted
	default:
		m.aborted = true
		m.rollBack(m.failure)
	}
	m.force = m.force || force
	return m.Migration, nil
}

// forceSource ends the migration on its source alone.
func (m *migration) forceSource(finish bool) (any, *metalv1.Fault) {
	out := metalv1.Migration{ID: m.ID, VirtualMachineID: m.VirtualMachineID, Status: metalv1.MigrationCompleted, Transfers: []metalv1.Transfer{}}
	from := m.copyOn(m.source)
	destroyed := m.source.vms[m.VirtualMachineID] == nil
	switch {
	case finish && destroyed:
	case finish && from != nil && from.held:
		m.source.destroy(from.id)
	case finish:
		return nil, faultf(metalv1.CodeConflict, "the source has the only complete copy; abort the migration instead")
	case destroyed && m.committed:
		return nil, faultf(metalv1.CodeConflict, "the source's copy is destroyed")
	default:
		from.unlock()
		out.Status = metalv1.MigrationAborted
	}
	return out, nil
}

func (h *Host) routeMigrations() {
	handle(h, "PUT /v1/migrations/{id}", http.StatusAccepted, h.createMigration)
	handle(h, "GET /v1/migrations/{id}", http.StatusOK, func(req *http.Request, _ none) (any, *metalv1.Fault) {
		if m := h.migrations[req.PathValue("id")]; m != nil {
			return m.Migration, nil
		}
		return nil, faultf(metalv1.CodeNotFound, "migration not found")
	})
	for name, finish := range map[string]bool{"finish": true, "abort": false} {
		handle(h, "POST /v1/migrations/{id}/"+name, http.StatusAccepted, func(req *http.Request, _ none) (any, *metalv1.Fault) {
			return h.endMigration(req, finish)
		})
	}
}
