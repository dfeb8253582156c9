package atlastest

import (
	"bytes"
	"cmp"
	"compress/gzip"
	"encoding/json"
	"errors"
	"net/http"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
)

// Power is the state of a host's machine.
type Power int

// The states of a machine.
const (
	On     Power = iota
	Off          // its processes are gone, and its guests boot again once it is on
	Frozen       // its processes continue once it is on
)

// saveDelay is how long the saved record of a VM lags behind a change.
const saveDelay = time.Second

// record is what a host saves to the namespace of a VM.
type record struct {
	machine
	// manifests is keyed by the ID of a volume.
	manifests map[string]string
	format    int
	damaged   bool
}

// encode returns the record as Ceph has it, but with nothing except its header.
func (r *record) encode() ([]byte, error) {
	header := metalv1.RecordHeader{ID: r.id}
	header.VM.Format = r.format
	var data bytes.Buffer
	w := gzip.NewWriter(&data)
	err := errors.Join(json.NewEncoder(w).Encode(header), w.Close())
	if r.damaged {
		data.Truncate(data.Len() - 1)
	}
	return data.Bytes(), err
}

// SetRecordDamaged damages or repairs the record at POOL/NAMESPACE, if there is one. A host that saves it also repairs it.
func (r *Region) SetRecordDamaged(path string, damaged bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if saved := r.ceph.records[path]; saved != nil {
		saved.damaged = damaged
	}
}

// SetRecordFormat sets the format in which the host saves and reads records. It is 0 at first.
func (h *Host) SetRecordFormat(format int) {
	defer h.lock()()
	h.recordFormat = format
}

func (h *Host) halted() bool { return h.power != On }

func (h *Host) unreachable() bool { return h.down || h.halted() }

// SetPower kills, freezes, boots or resumes the host.
func (h *Host) SetPower(p Power) {
	defer h.lock()()
	h.power = p
	if p != Off {
		return
	}
	h.startedAt = time.Now()
	clear(h.fences)
	clear(h.sessions)
	for _, m := range h.vms {
		if m.hasGuest() {
			m.stop(metalv1.StateStopped)
		}
	}
}

// SetCutFromCeph makes Ceph unreachable for the host.
func (h *Host) SetCutFromCeph(cut bool) {
	defer h.lock()()
	h.cutFromCeph = cut
}

// Rename makes the host known under another name, as if it had joined with that.
func (h *Host) Rename(name string) {
	defer h.lock()()
	delete(h.region.hosts, h.Name)
	h.Name = name
	h.region.hosts[name] = h
}

func (h *Host) recoverVM(req *http.Request, in metalv1.Recovery) (any, *metalv1.Fault) {
	id, cluster := req.PathValue("id"), &h.region.ceph
	key := keyID{in.StoragePool, metalv1.VMNamespace(id)}
	saved := cluster.records[h.pathOf(key)]
	switch {
	case !h.canConnect(key):
		return nil, faultf(metalv1.CodeUnavailable, "this host has no key for the disk, or cannot reach the storage pool")
	case saved == nil:
		return nil, faultf(metalv1.CodeConflict, "the storage pool has no record of the virtual machine")
	case saved.damaged || saved.format != h.recordFormat:
		return nil, faultf(metalv1.CodeConflict, "this host cannot read the record")
	case h.vms[id] != nil:
		return nil, faultf(metalv1.CodeConflict, "virtual machine %s already exists on this host", id)
	}
	spec := saved.spec
	spec.Network = in.Network
	spec.CDs = nil
	spec.Volumes = nil
	if !saved.poweredOff {
		spec.Power = metalv1.PowerStopped
	}
	if in.Image != nil && in.Image.Ref == spec.Image.Ref {
		spec.Image = *in.Image
	}
	for _, v := range in.Volumes {
		if h.volumes[v.ID] != nil {
			return nil, faultf(metalv1.CodeConflict, "volume %s already exists on this host", v.ID)
		}
		spec.Volumes = append(spec.Volumes, v.VolumeAttachment)
	}
	spec = canonical(id, spec)
	if fault := cmp.Or(h.validate(id, spec), h.fits(&machine{}, int64(spec.MemoryMiB), 0)); fault != nil {
		return nil, fault
	}
	m := h.add(id, spec)
	m.admitted = true
	m.generation = saved.generation + 1
	m.restarts = saved.restarts
	m.manifest = saved.manifest
	m.poweredOff = saved.poweredOff
	m.observed.HasRun = true
	m.observed.Recovering = true
	m.restorePoints = saved.restorePoints
	m.tpmState = saved.tpmState
	m.firmwareVars = saved.firmwareVars
	m.data = cluster.disk(h.pathOf(key)).data
	for _, v := range in.Volumes {
		namespace := metalv1.VolumeNamespace(v.ID)
		pool := cmp.Or(h.keys[keyID{v.StoragePool, namespace}].Pool, v.StoragePool) // the key may have yet to arrive
		h.volumes[v.ID] = &volume{
			ID: v.ID, State: metalv1.VolumeReady, SizeMiB: v.SizeMiB, StoragePool: v.StoragePool, VirtualMachineID: id, Manifest: saved.manifests[v.ID],
			data: cluster.disk(pool + "/" + namespace).data,
		}
	}
	return m.view(), nil
}

func (h *Host) discardVM(req *http.Request, _ none) (any, *metalv1.Fault) {
	m := h.vms[req.PathValue("id")]
	switch {
	case m == nil:
		return nil, m.checkMutable()
	case m.spec.StoragePool == "":
		return nil, faultf(metalv1.CodeConflict, "the boot disk is on this host, so this may be the only copy")
	case m.lock != nil && m.lock.Role == metalv1.RoleDestination:
		h.migrations[m.lock.ID].enter(metalv1.MigrationAborted, "")
	}
	m.unlock()
	if !m.deleting {
		m.deleting = true
		m.changedAt = time.Now()
		m.observed.Phase = metalv1.PhaseTeardownRuntime
	}
	return m.view(), nil
}

func (h *Host) releaseVM(req *http.Request, _ none) (any, *metalv1.Fault) {
	m := h.vms[req.PathValue("id")]
	switch {
	case m == nil || m.lock != nil:
		return nil, m.checkMutable()
	case m.observed.StartedAt != nil:
		return nil, faultf(metalv1.CodeConflict, "the virtual machine has started")
	case m.deleting || m.observed.Recovering:
	case !h.canConnect(m.bootKey()):
		return nil, faultf(metalv1.CodeUnavailable, "this host cannot reach the storage pool")
	case h.region.ceph.records[h.pathOf(m.bootKey())].damaged:
		return nil, faultf(metalv1.CodeConflict, "the record is damaged")
	}
	return h.discardVM(req, none{})
}

// FailRecoveries makes the host accept VMs that fail over, but fail to install their state, until it is called with nil.
func (h *Host) FailRecoveries(fault *metalv1.Fault) {
	defer h.lock()()
	h.recoveryFault = fault
}

func (h *Host) routeFailover() {
	handle(h, "POST /v1/vms/{id}/release", http.StatusAccepted, h.releaseVM)
	handle(h, "POST /v1/vms/{id}/recover", http.StatusAccepted, h.recoverVM)
	handle(h, "POST /v1/vms/{id}/discard", http.StatusAccepted, h.discardVM)
}
