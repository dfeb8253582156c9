package atlastest

import (
	"cmp"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
)

// volume is one host's copy of a volume. Its state is never migrating; see [Host.volumeView].
type volume struct {
	metalv1.Volume
	data       content
	mountPoint string
	// source is set on the destination of a move, and destination on its source.
	source      *Host
	destination string
	changedAt   time.Time
}

// Volumes returns the host's volumes, sorted by ID, even if it is down.
func (h *Host) Volumes() []metalv1.Volume {
	defer h.lock()()
	return h.volumeViews()
}

// WriteVolume replaces the content of a volume, which must exist.
func (h *Host) WriteVolume(id, data string) {
	defer h.lock()()
	h.volumes[id].data = content{}.write(0, []byte(data))
}

// ReadVolume returns the text at the start of a volume, which must exist.
func (h *Host) ReadVolume(id string) string {
	defer h.lock()()
	return strings.TrimRight(string(h.volumes[id].data.read(0, extent.BlockSize)), "\x00")
}

// MountVolume makes the guest report a volume as mounted at path or, if that is empty, as unmounted.
func (h *Host) MountVolume(id, path string) {
	defer h.lock()()
	h.volumes[id].mountPoint = path
}

// FailVolume makes a volume unusable, until it is called with nil.
func (h *Host) FailVolume(id string, fault *metalv1.Fault) {
	defer h.lock()()
	h.volumes[id].Error = fault
}

// ForgetVolume removes a volume at once, as if the host had lost its data.
func (h *Host) ForgetVolume(id string) {
	defer h.lock()()
	delete(h.volumes, id)
}

func (h *Host) volumeView(v *volume) metalv1.Volume {
	view := v.Volume
	if m := h.vms[v.VirtualMachineID]; m != nil && m.lock != nil {
		view.State = metalv1.VolumeMigrating
	}
	return view
}

func (h *Host) volumeViews() (all []metalv1.Volume) {
	for _, id := range slices.Sorted(maps.Keys(h.volumes)) {
		view := h.volumeView(h.volumes[id])
		view.Manifest = ""
		all = append(all, view)
	}
	return all
}

func (h *Host) reconcileVolumes() {
	for id, v := range h.volumes {
		switch {
		case v.State == metalv1.VolumeDeleting && time.Since(v.changedAt) >= h.region.Delay:
			delete(h.volumes, id)
		case v.State == metalv1.VolumeReceiving:
			h.receive(v)
		case v.State == metalv1.VolumeCopying:
			h.copyToPool(v)
		case h.vms[v.VirtualMachineID] == nil:
			v.release()
		}
	}
}

func (v *volume) release() {
	v.VirtualMachineID = ""
	v.AttachedMiB = 0
	v.mountPoint = ""
}

func (h *Host) receive(v *volume) {
	var from *volume
	if v.source != nil && !v.source.unreachable() && !h.down {
		from = v.source.volumes[v.ID]
	}
	v.Error = h.migrationFault
	if from == nil || from.State != metalv1.VolumeExported || from.Move != v.Move || from.destination != h.Name {
		v.Error = faultf(metalv1.CodeUnavailable, "the source is unreachable, or has not exported the volume")
	}
	switch elapsed, total := time.Since(v.changedAt), h.region.MigrationTime; {
	case v.Error != nil:
	case elapsed < total:
		size := v.SizeMiB << 20
		v.Progress = &metalv1.VolumeProgress{Bytes: int64(float64(size) * float64(elapsed) / float64(total)), TotalBytes: size}
	default:
		v.State = metalv1.VolumeReceived
		v.Progress = nil
		v.data = from.data
	}
}

func (h *Host) heldBy(m *machine) (held []*volume) {
	for _, v := range h.volumes {
		if v.VirtualMachineID == m.id {
			held = append(held, v)
		}
	}
	slices.SortFunc(held, func(a, b *volume) int { return cmp.Compare(a.ID, b.ID) })
	return held
}

func (m *machine) wants(v *volume) bool {
	return slices.ContainsFunc(m.spec.Volumes, func(a metalv1.VolumeAttachment) bool { return a.ID == v.ID })
}

// releaseVolumes unplugs the volumes that were removed from m, unless its guest has them mounted.
func (h *Host) releaseVolumes(m *machine) {
	for _, v := range h.heldBy(m) {
		if !m.wants(v) && (v.mountPoint == "" || m.observed.StartedAt == nil) {
			v.release()
		}
	}
}

func (h *Host) applyVolumes(m *machine) (fault *metalv1.Fault) {
	h.releaseVolumes(m)
	for _, v := range h.heldBy(m) {
		if m.wants(v) {
			v.AttachedMiB = v.SizeMiB
		} else {
			fault = faultf(metalv1.CodeConflict, "volume %s is mounted at %s; unmount it or stop the VM", v.ID, v.mountPoint)
		}
	}
	return fault
}

func (h *Host) claimVolumes(vm string, list []metalv1.VolumeAttachment) *metalv1.Fault {
	for _, a := range list {
		if v := h.volumes[a.ID]; v == nil || v.State != metalv1.VolumeReady || cmp.Or(v.VirtualMachineID, vm) != vm {
			return faultf(metalv1.CodeConflict, "volume %s is missing, is not ready or is held by another virtual machine", a.ID)
		}
	}
	for _, a := range list {
		h.volumes[a.ID].VirtualMachineID = vm
	}
	return nil
}

// destroy removes the copy of a VM that a migration no longer needs, with its volumes.
func (h *Host) destroy(vm string) {
	delete(h.vms, vm)
	maps.DeleteFunc(h.volumes, func(_ string, v *volume) bool { return v.VirtualMachineID == vm })
}

// copyVolumes hands the data of the volumes over to the destination.
func (m *migration) copyVolumes(from *machine) {
	for _, v := range m.source.heldBy(from) {
		m.destination.volumes[v.ID] = new(*v)
	}
}

// reserveVolumes gives the destination an empty copy of each volume of the VM that is about to become to.
func (m *migration) reserveVolumes(to *machine) *metalv1.Fault {
	held, diskMiB := m.source.heldBy(to), to.hostMiB(to.spec.DiskMiB)
	for _, v := range held {
		if !to.wants(v) || v.AttachedMiB != v.SizeMiB {
			fault := faultf(metalv1.CodeConflict, "source: a change to volume %s is not applied yet", v.ID)
			fault.Reason = metalv1.ReasonSourceRefused
			return fault
		}
		if m.destination.volumes[v.ID] != nil {
			return faultf(metalv1.CodeConflict, "volume %s already exists on this host", v.ID)
		}
		diskMiB += v.hostMiB()
	}
	if fault := m.destination.fits(to, 0, diskMiB); fault != nil {
		return fault
	}
	for _, v := range held {
		m.destination.volumes[v.ID] = &volume{Volume: v.Volume}
	}
	return nil
}

func (h *Host) fitsVolume(mib int64) *metalv1.Fault { return h.fits(&machine{admitted: true}, 0, mib) }

func (v *volume) conflict() *metalv1.Fault {
	return faultf(metalv1.CodeConflict, "volume %s is %s, with the move %q and the virtual machine %q", v.ID, v.State, v.Move, v.VirtualMachineID)
}

func (h *Host) createVolume(req *http.Request, spec metalv1.VolumeSpec) (any, *metalv1.Fault) {
	v := &volume{changedAt: time.Now()}
	v.Volume = metalv1.Volume{ID: req.PathValue("id"), State: metalv1.VolumeReady, SizeMiB: spec.SizeMiB, StoragePool: spec.StoragePool, Manifest: spec.Manifest}
	if spec.Source != nil {
		v.State = metalv1.VolumeReceiving
		v.Move = spec.Source.Move
		v.source = h.region.hostAt(spec.Source.URL)
	}
	if old := h.volumes[v.ID]; old != nil {
		if old.SizeMiB != v.SizeMiB || old.Move != v.Move || old.State == metalv1.VolumeDeleting {
			return nil, old.conflict()
		}
		return h.volumeView(old), nil
	}
	if fault := h.lacksVolumeKey(v.StoragePool, v.ID); fault != nil && spec.Source == nil {
		return nil, fault
	}
	if fault := h.fitsVolume(v.hostMiB()); fault != nil {
		return nil, fault
	}
	if spec.Existing {
		path := h.pathOf(keyID{v.StoragePool, metalv1.VolumeNamespace(v.ID)})
		if h.region.ceph.namespaces[path] == "" {
			return nil, faultf(metalv1.CodeConflict, "volume %s is missing in storage pool %s", v.ID, v.StoragePool)
		}
		v.data = h.region.ceph.disk(path).data
	} else if spec.Source == nil {
		h.storeInPool(v)
	}
	h.volumes[v.ID] = v
	return v.Volume, nil
}

func (h *Host) updateVolume(v *volume, _ string, in metalv1.VolumeUpdate) *metalv1.Fault {
	if in.StoragePool != nil {
		return h.changePool(v, *in.StoragePool)
	}
	growth := cmp.Or(in.SizeMiB, v.SizeMiB) - v.SizeMiB
	switch fault := h.fitsVolume(growth); {
	case h.volumeView(v).State != metalv1.VolumeReady:
		return v.conflict()
	case growth < 0:
		return faultf(metalv1.CodeInvalidRequest, "invalid request: size_mib: must be at least the current size")
	case fault != nil && v.StoragePool == "":
		return fault
	}
	v.SizeMiB += growth
	v.Manifest = cmp.Or(in.Manifest, v.Manifest)
	if m := h.vms[v.VirtualMachineID]; m != nil && growth > 0 {
		m.generation++
		m.changedAt = time.Now()
	}
	return nil
}

func (v *volume) delete(move string, _ none) *metalv1.Fault {
	if v.VirtualMachineID != "" || v.Move != move {
		return v.conflict()
	}
	v.State, v.changedAt = metalv1.VolumeDeleting, time.Now()
	return nil
}

func (v *volume) export(_ string, in metalv1.VolumeExport) *metalv1.Fault {
	repeated := v.State == metalv1.VolumeExported && v.Move == in.Move
	if !repeated && (v.State != metalv1.VolumeReady || v.VirtualMachineID != "") {
		return v.conflict()
	}
	v.State = metalv1.VolumeExported
	v.Move, v.destination = in.Move, in.Destination
	return nil
}

func (v *volume) activate(move string, _ none) *metalv1.Fault {
	complete := v.State == metalv1.VolumeExported || v.State == metalv1.VolumeReceived
	if v.State != metalv1.VolumeReady && (!complete || v.Move != move) {
		return v.conflict()
	}
	v.State, v.Move = metalv1.VolumeReady, ""
	return nil
}

// volumeRoute adds a route for a volume that exists.
func volumeRoute[In any](h *Host, pattern string, f func(v *volume, move string, in In) *metalv1.Fault) {
	handle(h, pattern, http.StatusOK, func(req *http.Request, in In) (any, *metalv1.Fault) {
		v := h.volumes[req.PathValue("id")]
		if v == nil {
			return nil, faultf(metalv1.CodeNotFound, "volume not found")
		}
		fault := f(v, req.URL.Query().Get("move"), in)
		return h.volumeView(v), fault
	})
}

func (h *Host) routeVolumes() {
	handle(h, "GET /v1/volumes", http.StatusOK, func(*http.Request, none) (any, *metalv1.Fault) {
		return metalv1.VolumeList{Volumes: h.volumeViews()}, nil
	})
	handle(h, "PUT /v1/volumes/{id}", http.StatusOK, h.createVolume)
	volumeRoute(h, "GET /v1/volumes/{id}", func(*volume, string, none) *metalv1.Fault { return nil })
	volumeRoute(h, "PATCH /v1/volumes/{id}", h.updateVolume)
	volumeRoute(h, "DELETE /v1/volumes/{id}", (*volume).delete)
	volumeRoute(h, "POST /v1/volumes/{id}/export", (*volume).export)
	volumeRoute(h, "POST /v1/volumes/{id}/activate", (*volume).activate)
	subresource(h, http.MethodPut, "volumes", func(m *machine, spec *metalv1.VMSpec, in metalv1.VolumeAttachments) *metalv1.Fault {
		if fault := m.checkDetach(in.Volumes); fault != nil {
			return fault
		}
		spec.Volumes = in.Volumes
		return h.claimVolumes(m.id, in.Volumes)
	})
}
