package atlastest

import (
	"net/netip"
	"slices"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
)

// sharedDisk is what Ceph has of a boot disk or a volume.
type sharedDisk struct {
	data content
	// guests counts the guests that have opened the disk. Only the last may write.
	guests  int
	records int
	// holder has the exclusive lock, and is nil until the first write.
	holder *session
}

// session is the connection of a storage daemon to one disk. Like a real one, it outlives the key that opened it.
type session struct {
	// path is the POOL/NAMESPACE of the disk.
	path    string
	address netip.Addr
	heardAt time.Time
	// evicted is set once its lock has been broken, which blocks it permanently.
	evicted bool
	// stranded is set once its address has vanished from the host, and stopped once metald has then ended its daemon.
	stranded, stopped bool

	host      *Host
	key       keyID
	vm        *machine
	startedAt *time.Time
	// guest is the number of the guest among those of the disk.
	guest int
	// idle is set until the guest writes. An idle session holds no lock, so only a blocked address stops it.
	idle bool
}

func (c *cephCluster) disk(path string) *sharedDisk {
	if c.disks[path] == nil {
		c.disks[path] = &sharedDisk{}
	}
	return c.disks[path]
}

// Records returns the number of records that guests have written to the disk at POOL/NAMESPACE.
//
// A guest writes a record to its shared boot disk whenever the region is called or inspected. It leaves its volumes idle
// until the worst moment, when its host is frozen or cut off from Ceph. The test fails if a record reaches a disk that a
// later guest has opened.
func (r *Region) Records(path string) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.runGuests()
	return r.ceph.disk(path).records
}

// runGuests does the work that is due on all hosts, if the region has shared disks.
func (r *Region) runGuests() {
	if len(r.ceph.namespaces) == 0 {
		return
	}
	r.active = slices.DeleteFunc(r.active, (*migration).advance)
	for _, h := range r.hosts {
		h.closeSessions()
	}
	for _, h := range r.hosts {
		h.work()
		h.closeSessions()
	}
	for _, h := range r.hosts {
		for _, m := range h.vms {
			h.openSessions(m)
			h.saveRecord(m)
		}
	}
	for _, h := range r.hosts {
		for _, s := range h.sessions {
			h.write(s)
		}
	}
	r.ceph.watchers = slices.DeleteFunc(r.ceph.watchers, func(s *session) bool {
		return time.Since(s.heardAt) >= watchTimeout || s.evicted || r.ceph.blocked[s.address]
	})
}

// reachesCeph reports whether Ceph serves the host's clients at an address.
func (h *Host) reachesCeph(from netip.Addr) bool {
	return !h.halted() && !h.cutFromCeph && !h.region.ceph.blocked[from]
}

func (h *Host) isServed(s *session) bool {
	return h.reachesCeph(s.address) && !s.evicted && !s.stranded
}

func (h *Host) canConnect(id keyID) bool { return h.reachesCeph(h.storageAddress) && h.hasKey(id) }

func (h *Host) pathOf(id keyID) string { return h.keys[id].Pool + "/" + id.namespace }

// sharedDisksOf returns the content of the shared disks of m.
func (h *Host) sharedDisksOf(m *machine) map[keyID]*content {
	disks := map[keyID]*content{}
	if m.spec.StoragePool != "" {
		disks[m.bootKey()] = &m.data
	}
	for _, v := range h.volumes {
		if v.StoragePool != "" && v.VirtualMachineID == m.id {
			disks[keyID{v.StoragePool, metalv1.VolumeNamespace(v.ID)}] = &v.data
		}
	}
	return disks
}

func (m *machine) bootKey() keyID { return keyID{m.spec.StoragePool, metalv1.VMNamespace(m.id)} }

func (m *machine) hasGuest() bool { return m.process != (metalv1.Compute{}) && !m.held }

// mayOpen reports whether a new client can use a disk of m. Only a migration takes the lock from another machine.
func (h *Host) mayOpen(m *machine, id keyID) bool {
	if !h.canConnect(id) {
		return false
	}
	holder := h.region.ceph.disk(h.pathOf(id)).holder
	arriving := m.lock != nil && m.lock.Role == metalv1.RoleDestination
	if holder == nil || holder.address == h.storageAddress {
		return true
	}
	if holder == h.sessions[id] {
		return !holder.stranded // its daemon releases the lock when it is replaced
	}
	return arriving
}

// evictOthersAtOwnAddress breaks the locks on the disks of m that other hosts took while they had this host's address.
// metald takes them for its own.
func (h *Host) evictOthersAtOwnAddress(m *machine) {
	for id := range h.sharedDisksOf(m) {
		disk := h.region.ceph.disk(h.pathOf(id))
		s := disk.holder
		if s != nil && s.host != h && s.address == h.storageAddress {
			s.evicted = true
			disk.holder = nil
		}
	}
}

func (h *Host) openSessions(m *machine) {
	if !m.hasGuest() {
		return
	}
	for id := range h.sharedDisksOf(m) {
		old := h.sessions[id]
		if old != nil && old.stranded && h.canConnect(id) {
			old.stopped = true
		}
		usable := old != nil && !old.evicted && !old.stranded && old.address == h.storageAddress
		if usable || !h.mayOpen(m, id) {
			continue
		}
		s := &session{path: h.pathOf(id), address: h.storageAddress, host: h, key: id, vm: m, startedAt: m.observed.StartedAt, idle: id != m.bootKey()}
		disk := h.region.ceph.disk(s.path)
		if old != nil {
			h.closeSession(id)
			s.guest = old.guest
		} else {
			disk.guests++
			s.guest = disk.guests
		}
		h.sessions[id] = s
	}
}

// closeSessions closes the disks that no guest uses anymore.
func (h *Host) closeSessions() {
	for id, s := range h.sessions {
		m := s.vm
		sameGuest := h.vms[m.id] == m && m.hasGuest() && m.observed.StartedAt == s.startedAt
		if !sameGuest || h.sharedDisksOf(m)[id] == nil {
			h.closeSession(id)
		}
	}
	// metald does not release a disk until it has broken its own lock. Here that happens afterward. Its key cannot
	// break a lock at a former address.
	for _, disk := range h.region.ceph.disks {
		s := disk.holder
		isAbandoned := s != nil && s.host == h && h.sessions[s.key] != s
		if isAbandoned && s.address == h.storageAddress && h.reachesCeph(s.address) {
			disk.holder = nil
		}
	}
}

// closeSession leaves the lock and the watch behind if Ceph cannot be told.
func (h *Host) closeSession(id keyID) {
	s, cluster := h.sessions[id], &h.region.ceph
	delete(h.sessions, id)
	if !h.isServed(s) {
		return
	}
	cluster.watchers = slices.DeleteFunc(cluster.watchers, func(other *session) bool { return other == s })
	if disk := cluster.disk(s.path); disk.holder == s {
		disk.holder = nil
	}
}

func (h *Host) write(s *session) {
	if !h.isServed(s) {
		s.idle = false
		return
	}
	cluster := &h.region.ceph
	s.heardAt = time.Now()
	if !slices.Contains(cluster.watchers, s) {
		cluster.watchers = append(cluster.watchers, s)
	}
	if _, exists := cluster.namespaces[s.path]; s.idle || !exists {
		return
	}
	disk := cluster.disk(s.path)
	disk.holder = s // Ceph passes the lock on to whoever asks
	disk.records++
	if s.guest != disk.guests {
		h.region.t.Errorf("%s: host %s wrote record %d to %s for guest %d, after guest %d had started",
			time.Now().Format("04:05.000"), h.Name, disk.records, s.path, s.guest, disk.guests)
		s.evicted = true // one report is enough
	}
}

// saveRecord keeps the data and the record of m in Ceph current. During a migration, neither host saves the record.
func (h *Host) saveRecord(m *machine) {
	id, cluster := m.bootKey(), &h.region.ceph
	isOwner := id.pool != "" && m.lock == nil && !m.deleting && !m.observed.Recovering
	if !isOwner || !h.canConnect(id) || cluster.namespaces[h.pathOf(id)] == "" {
		return
	}
	for disk, data := range h.sharedDisksOf(m) {
		cluster.disk(h.pathOf(disk)).data = *data
	}
	launched := m.observed.StartedAt != nil && m.observed.StartedAt.After(m.changedAt)
	if !launched && time.Since(m.changedAt) < saveDelay {
		return
	}
	saved := &record{machine: *m, manifests: map[string]string{}, format: h.recordFormat}
	saved.restorePoints = slices.Clone(m.restorePoints)
	for _, v := range h.heldBy(m) {
		saved.manifests[v.ID] = v.Manifest
	}
	cluster.records[h.pathOf(id)] = saved
}
