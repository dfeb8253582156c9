package atlastest

import (
	"cmp"
	"net/http"
	"slices"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
)

type restorePoint struct {
	view metalv1.RestorePoint
	moment
}

// restore is the latest restore of a VM, or zero. Its moment lacks the data of the disks that are missing.
type restore struct {
	id, restorePoint string
	state            metalv1.RestoreState
	moment
}

func (r restore) active() bool { return r.id != "" && r.state != metalv1.RestoreCompleted }

func (r restore) view() *metalv1.Restore {
	if r.id == "" {
		return nil
	}
	view := &metalv1.Restore{ID: r.id, State: r.state}
	for _, d := range r.sizes {
		if _, ok := r.data[d.Name]; !ok {
			view.Missing = append(view.Missing, d.Name)
		}
	}
	return view
}

func (m *machine) restorePoint(id string) *restorePoint {
	for _, p := range m.restorePoints {
		if p.view.ID == id {
			return p
		}
	}
	return nil
}

func (m *machine) restorePointViews() (all []metalv1.RestorePoint) {
	for _, p := range m.restorePoints {
		all = append(all, p.view)
	}
	return all
}

func (m *machine) checkNotRestoring() *metalv1.Fault {
	if m.restore.active() {
		return faultf(metalv1.CodeConflict, "the virtual machine is being restored by %s", m.restore.id)
	}
	return nil
}

// checkDisks checks that the disks of m exist, and are neither being migrated nor replaced.
func (m *machine) checkDisks() *metalv1.Fault {
	if !m.admitted {
		return faultf(metalv1.CodeConflict, "the virtual machine has no disk yet")
	}
	if m.restore.state == metalv1.RestoreCommitted {
		return m.checkNotRestoring()
	}
	return cmp.Or(m.checkMutable(), m.checkNoDiskMove())
}

// checkDetach checks that m may lose the volumes that are not in kept.
func (m *machine) checkDetach(kept []metalv1.VolumeAttachment) *metalv1.Fault {
	for _, v := range m.spec.Volumes {
		if slices.ContainsFunc(kept, func(a metalv1.VolumeAttachment) bool { return a.ID == v.ID }) {
			continue
		}
		for _, p := range m.restorePoints {
			if p.sizeOf(v.ID) != 0 {
				return faultf(metalv1.CodeConflict, "volume %s is part of restore point %s", v.ID, p.view.ID)
			}
		}
		if fault := m.checkNotRestoring(); fault != nil {
			return fault
		}
	}
	return nil
}

func (h *Host) createRestorePoint(m *machine, id string, _ none) (any, *metalv1.Fault) {
	if p := m.restorePoint(id); p != nil {
		return p.view, nil
	}
	switch fault := cmp.Or(m.checkDisks(), m.checkNotRestoring()); {
	case fault != nil:
		return nil, fault
	case len(m.exports) > 0:
		return nil, faultf(metalv1.CodeConflict, "the virtual machine is being exported")
	case len(m.restorePoints) >= metalv1.MaxRestorePoints:
		return nil, faultf(metalv1.CodeConflict, "the virtual machine already has %d restore points", metalv1.MaxRestorePoints)
	}
	p := &restorePoint{moment: h.capture(m)}
	p.view = metalv1.RestorePoint{ID: id, TakenAt: time.Now().UTC(), Frozen: m.observed.State == metalv1.StateRunning, Disks: p.sizes}
	m.restorePoints = append(m.restorePoints, p)
	return p.view, nil
}

func (m *machine) deleteRestorePoint(id string, _ none) (any, *metalv1.Fault) {
	if m.restorePoint(id) == nil {
		return none{}, nil
	}
	if fault := m.checkMutable(); fault != nil {
		return nil, fault
	}
	if m.restore.active() && m.restore.restorePoint == id {
		return nil, m.checkNotRestoring()
	}
	m.endExports(id)
	m.restorePoints = slices.DeleteFunc(m.restorePoints, func(p *restorePoint) bool { return p.view.ID == id })
	return none{}, nil
}

func (h *Host) createRestore(m *machine, id string, spec metalv1.RestoreSpec) (any, *metalv1.Fault) {
	if m.restore.id == id {
		return m.restore.view(), nil
	}
	if fault := cmp.Or(m.checkDisks(), m.checkNotRestoring()); fault != nil {
		return nil, fault
	}
	target := moment{sizes: spec.Disks, data: map[string]content{}, firmwareVars: spec.FirmwareVars, tpmState: spec.TPMState}
	uploads := len(spec.Disks) > 0 || len(spec.FirmwareVars) > 0 || len(spec.TPMState) > 0
	if uploads == (spec.RestorePoint != "") {
		return nil, faultf(metalv1.CodeInvalidRequest, "invalid request: restore_point: set either this or disks")
	}
	if !uploads {
		p := m.restorePoint(spec.RestorePoint)
		if p == nil {
			return nil, faultf(metalv1.CodeNotFound, "restore point not found")
		}
		target = p.moment
	}
	present := h.capture(m)
	for _, d := range target.sizes {
		if d.SizeMiB <= 0 || d.SizeMiB > present.sizeOf(d.Name) {
			return nil, faultf(metalv1.CodeInvalidRequest, "invalid request: disks: the virtual machine has no disk %s of at least %d MiB", d.Name, d.SizeMiB)
		}
	}
	m.restore = restore{id: id, restorePoint: spec.RestorePoint, state: metalv1.RestorePreparing, moment: target}
	return m.restore.view(), nil
}

// uploadTarget returns the restore that req uploads a disk to. The region must be locked.
func (h *Host) uploadTarget(req *http.Request) (restore, *metalv1.Fault) {
	m := h.vms[req.PathValue("id")]
	switch fault := m.checkMutable(); {
	case fault != nil:
		return restore{}, fault
	case m.restore.id != req.PathValue("child") || m.restore.sizeOf(req.PathValue("name")) == 0:
		return restore{}, faultf(metalv1.CodeNotFound, "restore or disk not found")
	case m.restore.state != metalv1.RestorePreparing || m.restore.restorePoint != "":
		return restore{}, faultf(metalv1.CodeConflict, "the restore accepts no disks")
	}
	return m.restore, nil
}

// uploadDisk does not lock the region while it reads, because the sender may block.
func (h *Host) uploadDisk(req *http.Request) *metalv1.Fault {
	name := req.PathValue("name")
	unlock := h.lock()
	r, fault := h.uploadTarget(req)
	unlock()
	if fault != nil {
		return fault
	}
	var data content
	for e, err := range extent.Decode(req.Body, r.sizeOf(name)<<20) {
		if err != nil {
			return faultf(metalv1.CodeInvalidRequest, "invalid request: %v", err)
		}
		data = data.write(e.Offset, e.Data)
	}
	defer h.lock()()
	r, fault = h.uploadTarget(req)
	if fault == nil {
		r.data[name] = data
	}
	return fault
}

func (m *machine) commitRestore(id string, _ none) (any, *metalv1.Fault) {
	switch view := m.restore.view(); {
	case m.restore.id != id:
		return nil, faultf(metalv1.CodeNotFound, "restore not found")
	case view.State != metalv1.RestorePreparing:
		return view, nil
	case len(view.Missing) > 0:
		return nil, faultf(metalv1.CodeConflict, "disk %s has not been uploaded", view.Missing[0])
	case m.deleting:
		return nil, m.checkMutable()
	}
	m.restore.state = metalv1.RestoreCommitted
	m.generation++
	m.changedAt = time.Now()
	return m.restore.view(), nil
}

func (m *machine) deleteRestore(id string, _ none) (any, *metalv1.Fault) {
	if m.restore.id != id {
		return none{}, nil
	}
	if m.restore.state != metalv1.RestorePreparing {
		return nil, faultf(metalv1.CodeConflict, "restore %s has been committed", id)
	}
	m.restore = restore{}
	return none{}, nil
}

// replaceDisks carries out a committed restore.
func (h *Host) replaceDisks(m *machine) {
	m.stop(metalv1.StateStopped)
	m.exports, m.tracked = nil, nil
	for name, data := range m.restore.data {
		*h.disk(m.id, name) = data
	}
	if m.restore.tpmState != nil {
		m.tpmState = m.restore.tpmState
	}
	if m.restore.firmwareVars != nil {
		m.firmwareVars = m.restore.firmwareVars
	}
	m.poweredOff = false
	m.restore.state = metalv1.RestoreCompleted
}

// childRoute adds a route for a restore point, export or restore of a VM that exists.
func childRoute[In any](h *Host, pattern string, f func(m *machine, id string, in In) (any, *metalv1.Fault)) {
	handle(h, pattern, http.StatusOK, func(req *http.Request, in In) (any, *metalv1.Fault) {
		m := h.vms[req.PathValue("id")]
		if m == nil {
			return nil, m.checkMutable()
		}
		return f(m, req.PathValue("child"), in)
	})
}

func (h *Host) routeRestores() {
	childRoute(h, "PUT /v1/vms/{id}/restore-points/{child}", h.createRestorePoint)
	childRoute(h, "DELETE /v1/vms/{id}/restore-points/{child}", (*machine).deleteRestorePoint)
	childRoute(h, "PUT /v1/vms/{id}/restores/{child}", h.createRestore)
	childRoute(h, "POST /v1/vms/{id}/restores/{child}/commit", (*machine).commitRestore)
	childRoute(h, "DELETE /v1/vms/{id}/restores/{child}", (*machine).deleteRestore)
	h.Handle("PUT /v1/vms/{id}/restores/{child}/disks/{name}", func(w http.ResponseWriter, req *http.Request) {
		if fault := h.uploadDisk(req); fault != nil {
			WriteError(w, fault.Code, fault.Message)
			return
		}
		w.WriteHeader(http.StatusNoContent)
	})
}
