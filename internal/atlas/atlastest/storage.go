package atlastest

import (
	"cmp"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/ceph"
)

// keyID names a key by its storage pool and namespace.
type keyID struct{ pool, namespace string }

// SetStorageRoute sets the address from which the host reaches Ceph, and why it cannot use shared storage, or "".
func (h *Host) SetStorageRoute(address netip.Addr, fault string) {
	defer h.lock()()
	h.storageAddress, h.storageFault = address, fault
}

// Renumber replaces the address from which the host reaches Ceph. Unlike after [Host.SetStorageRoute], its storage
// daemons lose their connections, and cannot release their locks.
func (h *Host) Renumber(address netip.Addr) {
	defer h.lock()()
	h.storageAddress = address
	for _, s := range h.sessions {
		s.stranded = s.stranded || s.address != address
	}
}

// WorkingKeys returns the sorted namespaces that the host can open.
func (h *Host) WorkingKeys() (namespaces []string) {
	defer h.lock()()
	for id := range h.keys {
		if h.hasKey(id) {
			namespaces = append(namespaces, id.namespace)
		}
	}
	slices.Sort(namespaces)
	return namespaces
}

// hasKey reports whether the host has a key that Ceph accepts from it.
func (h *Host) hasKey(id keyID) bool {
	key, cluster := h.keys[id], &h.region.ceph
	user, known := cluster.users[key.User]
	_, exists := cluster.namespaces[key.Pool+"/"+id.namespace]
	return known && exists && user.key == key.Secret && user.Namespace == id.namespace && user.From == h.storageAddress
}

// uses reports whether the host has the disk of a namespace.
func (h *Host) uses(id keyID) bool {
	if name, ok := strings.CutPrefix(id.namespace, metalv1.VMNamespacePrefix); ok {
		m := h.vms[name]
		return m != nil && (m.spec.StoragePool == id.pool || m.move.StoragePool == id.pool)
	}
	v := h.volumes[strings.TrimPrefix(id.namespace, metalv1.VolumeNamespacePrefix)]
	return v != nil && (v.StoragePool == id.pool || v.TargetStoragePool == id.pool)
}

func (h *Host) lacksVolumeKey(pool, volume string) *metalv1.Fault {
	if pool == "" || h.hasKey(keyID{pool, metalv1.VolumeNamespace(volume)}) {
		return nil
	}
	return faultf(metalv1.CodeUnavailable, "this host has no key for the volume yet")
}

// openDisks creates the shared boot disk of m if necessary, and reports whether the host can open all its disks.
func (h *Host) openDisks(m *machine) bool {
	for id := range h.sharedDisksOf(m) {
		if !h.mayOpen(m, id) {
			return false
		}
	}
	id := m.bootKey()
	if id.pool == "" {
		return true
	}
	namespaces, digest := h.region.ceph.namespaces, m.spec.Image.RootFS.SHA256
	disk, base := h.keys[id].Pool+"/"+id.namespace, h.keys[id].Pool+"/"+metalv1.ImageNamespace(digest)
	if namespaces[disk] == "" && h.hasKey(keyID{id.pool, metalv1.ImageNamespace(digest)}) {
		namespaces[base] = "data"
	}
	if namespaces[disk] == "" && namespaces[base] != "" {
		namespaces[disk] = digest
	}
	return namespaces[disk] != ""
}

// hostMiB returns the space that the volume takes on its host.
func (v *volume) hostMiB() int64 {
	arriving := v.State == metalv1.VolumeCopying && v.TargetStoragePool == ""
	if v.StoragePool == "" || arriving {
		return v.SizeMiB
	}
	return 0
}

// changePool starts or cancels the copy of v to another pool.
func (h *Host) changePool(v *volume, pool string) *metalv1.Fault {
	switch copying := v.State == metalv1.VolumeCopying; {
	case copying && pool == v.StoragePool:
		v.TargetStoragePool = pool
		v.changedAt = time.Now()
		return nil
	case pool == v.StoragePool || (copying && pool == v.TargetStoragePool):
		return nil
	case v.State != metalv1.VolumeReady || v.VirtualMachineID != "":
		return v.conflict()
	}
	fault := h.lacksVolumeKey(pool, v.ID)
	if pool == "" {
		fault = h.fitsVolume(v.SizeMiB)
	}
	if fault == nil {
		v.State = metalv1.VolumeCopying
		v.TargetStoragePool = pool
		v.changedAt = time.Now()
	}
	return fault
}

func (h *Host) copyToPool(v *volume) {
	v.Error = cmp.Or(h.lacksVolumeKey(v.StoragePool, v.ID), h.lacksVolumeKey(v.TargetStoragePool, v.ID))
	total := h.region.MigrationTime
	if v.TargetStoragePool == v.StoragePool { // a canceled copy takes a moment to stop
		v.Error = nil
		total = time.Second
	}
	switch elapsed := time.Since(v.changedAt); {
	case v.Error != nil || !h.reachesCeph(h.storageAddress):
	case elapsed < total:
		size := v.SizeMiB << 20
		v.Progress = &metalv1.VolumeProgress{Bytes: int64(float64(size) * float64(elapsed) / float64(total)), TotalBytes: size}
	default:
		v.State = metalv1.VolumeReady
		v.StoragePool, v.TargetStoragePool = v.TargetStoragePool, ""
		v.Progress = nil
		h.storeInPool(v)
	}
}

// storeInPool makes the data of v a complete disk in its pool, if that is shared.
func (h *Host) storeInPool(v *volume) {
	if v.StoragePool == "" {
		return
	}
	path := h.pathOf(keyID{v.StoragePool, metalv1.VolumeNamespace(v.ID)})
	if _, exists := h.region.ceph.namespaces[path]; exists {
		h.region.ceph.namespaces[path] = "data"
		h.region.ceph.disk(path).data = v.data
	}
}

func (m *machine) checkNoDiskMove() *metalv1.Fault {
	if m.move.StoragePool == "" {
		return nil
	}
	return faultf(metalv1.CodeConflict, "the boot disk is moving to storage pool %s", m.move.StoragePool)
}

func (m *machine) moveView() *metalv1.DiskMove {
	if m.move.StoragePool == "" {
		return nil
	}
	return new(m.move)
}

// setStoragePool starts or cancels the move of the boot disk.
func setStoragePool(m *machine, _ *metalv1.VMSpec, in metalv1.StoragePoolUpdate) *metalv1.Fault {
	switch pool := in.StoragePool; {
	case pool == m.spec.StoragePool:
		m.move = metalv1.DiskMove{}
		return nil
	case pool == "":
		return faultf(metalv1.CodeInvalidRequest, "invalid request: storage_pool: a shared boot disk cannot move to the host")
	case pool == m.move.StoragePool:
		return nil
	case m.spec.Power != metalv1.PowerStopped || len(m.restorePoints) > 0:
		return faultf(metalv1.CodeConflict, "the virtual machine must be stopped, and have no restore points")
	}
	fault := cmp.Or(m.checkDisks(), m.checkNotRestoring())
	if fault == nil {
		m.move = metalv1.DiskMove{StoragePool: in.StoragePool}
		m.moveBegan = time.Now()
	}
	return fault
}

// moveDisk advances the move of the boot disk, if there is one.
func (h *Host) moveDisk(m *machine) {
	id := keyID{m.move.StoragePool, metalv1.VMNamespace(m.id)}
	if id.pool == "" || m.deleting {
		return
	}
	if !h.hasKey(id) {
		m.move.Error = faultf(metalv1.CodeUnavailable, "this host has no key for the disk yet")
		return
	}
	h.region.ceph.namespaces[h.keys[id].Pool+"/"+id.namespace] = "data"
	if elapsed, total := time.Since(m.moveBegan), h.region.MigrationTime; elapsed < total {
		size := m.spec.DiskMiB << 20
		m.move.Error = nil
		m.move.Progress = metalv1.VolumeProgress{Bytes: int64(float64(size) * float64(elapsed) / float64(total)), TotalBytes: size}
		return
	}
	m.endExports("")
	m.spec.StoragePool = id.pool
	m.move = metalv1.DiskMove{}
	m.generation++
}

func (h *Host) openFrom(id keyID) []netip.Addr {
	s := h.sessions[id]
	if s == nil || s.stopped {
		return nil
	}
	return []netip.Addr{s.address}
}

func (h *Host) routeStorageKeys() {
	const keys = "/v1/storage-pools/{pool}/keys"
	idOf := func(req *http.Request) keyID { return keyID{req.PathValue("pool"), req.PathValue("namespace")} }
	handle(h, "GET "+keys, http.StatusOK, func(req *http.Request, _ none) (any, *metalv1.Fault) {
		list := metalv1.StorageKeyList{Address: h.storageAddress, Fault: h.storageFault}
		for id, key := range h.keys {
			if id.pool == req.PathValue("pool") {
				list.Keys = append(list.Keys, metalv1.StorageKey{
					Namespace: id.namespace, Monitors: key.Monitors, Pool: key.Pool, User: key.User, Digest: ceph.KeyDigest(key.Secret), InUse: h.uses(id),
					OpenFrom: h.openFrom(id),
				})
			}
		}
		slices.SortFunc(list.Keys, func(a, b metalv1.StorageKey) int { return cmp.Compare(a.Namespace, b.Namespace) })
		return list, nil
	})
	handle(h, "PUT "+keys+"/{namespace}", http.StatusOK, func(req *http.Request, spec metalv1.StorageKeySpec) (any, *metalv1.Fault) {
		h.keys[idOf(req)] = spec
		return none{}, nil
	})
	handle(h, "DELETE "+keys+"/{namespace}", http.StatusOK, func(req *http.Request, _ none) (any, *metalv1.Fault) {
		if h.uses(idOf(req)) {
			return nil, faultf(metalv1.CodeConflict, "the key is in use")
		}
		delete(h.keys, idOf(req))
		return none{}, nil
	})
}

// ForgeVolume makes the host report a volume that it was never given.
func (h *Host) ForgeVolume(v metalv1.Volume) {
	defer h.lock()()
	h.volumes[v.ID] = &volume{Volume: v}
}
