package atlastest

import (
	"cmp"
	"encoding/json"
	"maps"
	"net/http"
	"net/netip"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
)

// machine is a VM on one host.
type machine struct {
	id                   string
	spec                 metalv1.VMSpec
	fingerprint          string
	manifest             metalv1.Manifest
	generation, restarts int64
	observed             metalv1.Observed
	changedAt            time.Time
	// process is the size that the guest was started with. It is zero if the guest is not running.
	process                        metalv1.Compute
	admitted, deleting, poweredOff bool
	fault                          *metalv1.Fault
	lock                           *metalv1.VMMigration
	// devices are those that the guest was started with.
	devices metalv1.Devices
	// held is set while a migration keeps this copy from running.
	held bool
	// address is the public address that the host has configured.
	address netip.Addr
	// move is zero unless the boot disk is moving.
	move      metalv1.DiskMove
	moveBegan time.Time

	data          content
	tpmState      []byte
	firmwareVars  []byte
	restorePoints []*restorePoint
	restore       restore
	exports       map[string]*export
	// tracked has the exports that an increment can be based on.
	tracked map[string]moment
}

func (m *machine) memoryMiB() int64 { return int64(max(m.spec.MemoryMiB, m.process.MemoryMiB)) }

func (m *machine) stop(state metalv1.State) {
	if m.observed.StartedAt != nil {
		m.endExports("")
		m.tracked = nil
	}
	m.process = metalv1.Compute{}
	m.observed.State = state
	m.observed.StartedAt = nil
	m.observed.Interfaces = nil
	m.observed.BootFailure = ""
	m.observed.RestartRequired = false
}

// reconcile applies the desired state of m, if that is due.
func (h *Host) reconcile(m *machine) {
	if !m.held && time.Since(m.changedAt) >= h.region.Delay {
		h.apply(m)
	}
}

func (h *Host) apply(m *machine) {
	o := &m.observed
	if m.deleting {
		delete(h.vms, m.id)
		return
	}
	if o.Recovering && h.recoveryFault != nil {
		o.Error = h.recoveryFault
		m.stop(metalv1.StateFailed)
		return
	}
	o.Recovering = false
	if m.restore.state == metalv1.RestoreCommitted && m.fault == nil {
		h.replaceDisks(m)
	}
	o.Error = m.fault
	conflict := h.probe(m)
	switch {
	case m.fault != nil:
	case conflict == nil || m.address == m.spec.Network.PublicIPv4:
		m.address = m.spec.Network.PublicIPv4
		o.NetworkGeneration = m.generation
	case m.process != (metalv1.Compute{}):
		o.Error = conflict // the guest keeps running with its former address
		return
	}
	if m.process == (metalv1.Compute{}) {
		o.Error = cmp.Or(o.Error, conflict, h.launchFault)
	}
	if o.Error == nil && !m.admitted {
		o.Error = h.fits(m, m.memoryMiB(), m.hostMiB(m.spec.DiskMiB))
		m.admitted = o.Error == nil
	}
	if o.Error != nil {
		m.stop(metalv1.StateFailed)
		h.releaseVolumes(m)
		return
	}
	if m.process == (metalv1.Compute{}) && !h.openDisks(m) {
		return // it waits for a key
	}
	if m.restarts != o.RestartGeneration {
		m.stop(metalv1.StateStopped)
		m.poweredOff = false
		o.RestartGeneration = m.restarts
	}
	if m.spec.Power == metalv1.PowerStopped || m.poweredOff {
		m.stop(metalv1.StateStopped)
	} else {
		if m.process == (metalv1.Compute{}) {
			m.process, o.StartedAt = m.spec.Compute, new(time.Now().UTC())
			m.devices = m.spec.Devices
			o.HasRun = true
			m.endExports("")
		}
		o.State = metalv1.State(m.spec.Power)
		o.RestartRequired = m.process != m.spec.Compute || !reflect.DeepEqual(m.devices, m.spec.Devices)
		o.Error = conflict
	}
	o.Phase, o.SSHKeysPending = metalv1.PhaseReady, false
	if fault := h.applyVolumes(m); fault != nil {
		o.Error = fault
		return
	}
	if !o.RestartRequired {
		o.Generation = m.generation
	}
	if address := m.spec.Network.MeshIPv4; address.IsValid() && len(o.Addresses) == 0 {
		o.Addresses = []string{address.String()}
	}
}

func (m *machine) view() metalv1.VM {
	s, i := m.spec, m.spec.Image
	digests := map[string]string{}
	for name, source := range map[string]*metalv1.ImageSource{"rootfs": i.RootFS, "kernel": i.Kernel, "initrd": i.Initrd} {
		if source != nil {
			digests[name] = source.SHA256
		}
	}
	return metalv1.VM{
		ID: m.id, Observed: m.observed, Migration: m.lock, ManifestSequence: m.manifest.Sequence,
		Desired: metalv1.Desired{
			CPUMillicores: s.CPUMillicores, MemoryMiB: s.MemoryMiB, DiskMiB: s.DiskMiB, DiskLimits: s.DiskLimits,
			Image:    metalv1.Image{Ref: i.Ref, Architecture: i.Architecture, Boot: i.Boot, Cmdline: i.Cmdline, Firmware: i.Firmware, CacheImage: i.CacheImage},
			Hostname: s.Hostname, SSHKeys: s.SSHKeys, Metadata: s.Metadata, Network: s.Network, Power: s.Power,
			Generation: m.generation, RestartGeneration: m.restarts, Volumes: s.Volumes, Devices: s.Devices, CDs: insertedCDs(s.CDs),
			StoragePool: s.StoragePool,
		},
		Image:   metalv1.ImageDigest{Ref: i.Ref, Digests: digests},
		Network: metalv1.Interface{MAC: m.identity().MAC},

		RestorePoints: m.restorePointViews(), Restore: m.restore.view(), DiskMove: m.moveView(),
	}
}

func (h *Host) views() []metalv1.VM {
	all := []metalv1.VM{}
	for _, id := range slices.Sorted(maps.Keys(h.vms)) {
		all = append(all, h.vms[id].view())
	}
	return all
}

// VMs returns the host's VMs, sorted by ID, even if it is down.
func (h *Host) VMs() []metalv1.VM {
	defer h.lock()()
	return h.views()
}

// VM returns a VM, or nil if the host does not have it.
func (h *Host) VM(id string) *metalv1.VM {
	defer h.lock()()
	if m := h.vms[id]; m != nil {
		return new(m.view())
	}
	return nil
}

// Spec returns a VM's desired state, including its user data and image URLs. The VM must exist.
func (h *Host) Spec(id string) metalv1.VMSpec {
	defer h.lock()()
	return h.vms[id].spec
}

// Seed adds a VM and applies its spec at once, without validation. The image may be omitted.
func (h *Host) Seed(id string, spec metalv1.VMSpec) {
	defer h.lock()()
	spec.Image.RootFS = cmp.Or(spec.Image.RootFS, &metalv1.ImageSource{})
	h.apply(h.add(id, canonical(id, spec)))
}

// LockVM locks a VM as the source of a migration that no host is running.
func (h *Host) LockVM(id, migration string) {
	defer h.lock()()
	h.vms[id].lock = &metalv1.VMMigration{ID: migration, Role: metalv1.RoleSource}
}

// Forget removes a VM at once, as if the host had lost its data. Like "metald vm delete --force", it keeps the VM's volumes.
func (h *Host) Forget(id string) {
	defer h.lock()()
	delete(h.vms, id)
}

// PowerOff makes a guest power itself off. The VM must exist.
func (h *Host) PowerOff(id string) {
	defer h.lock()()
	h.vms[id].poweredOff = true
	h.vms[id].stop(metalv1.StateStopped)
}

// FailVM makes a VM fail with fault, until it is called with nil. The VM must exist.
func (h *Host) FailVM(id string, fault *metalv1.Fault) {
	defer h.lock()()
	h.vms[id].fault = fault
}

// SetOccupied sets the addresses for which other machines answer on this host's LAN.
func (h *Host) SetOccupied(addresses ...netip.Addr) {
	defer h.lock()()
	h.occupied = addresses
}

// probe returns a fault if m runs or is about to start with an address that is occupied.
func (h *Host) probe(m *machine) *metalv1.Fault {
	if m.spec.Power == metalv1.PowerStopped || m.lock != nil {
		return nil
	}
	return h.conflict(m.spec.Network.PublicIPv4)
}

// conflict returns a fault if a is occupied.
func (h *Host) conflict(a netip.Addr) *metalv1.Fault {
	if !slices.Contains(h.occupied, a) {
		return nil
	}
	fault := faultf(metalv1.CodeConflict, "the public address %s is in use by another machine", a)
	fault.Reason, fault.Address = metalv1.ReasonAddressInUse, a
	return fault
}

// FailLaunches makes every VM that is not running yet fail with fault, until it is called with nil.
func (h *Host) FailLaunches(fault *metalv1.Fault) {
	defer h.lock()()
	h.launchFault = fault
}

// metalSpec approximates the request that created vm.
func metalSpec(vm *atlas.VM) metalv1.VMSpec {
	s := vm.Spec
	return metalv1.VMSpec{
		CPUMillicores: int(s.CPUMillicores), MemoryMiB: int(s.MemoryMiB), DiskMiB: s.DiskMiB,
		Image: metalv1.ImageSpec{
			Ref: s.Image, Architecture: "amd64", Boot: metalv1.BootDisk,
			RootFS: &metalv1.ImageSource{URL: "https://server.test/rootfs", SHA256: digest(s.Image)},
		},
		Hostname: s.Hostname, SSHKeys: s.SSHKeys, Metadata: s.Metadata, Power: metalv1.PowerState(s.Power),
		Network: metalv1.NetworkSpec{MeshIPv4: vm.Status.MeshIPv4, PublicIPv4: vm.Status.PublicIPv4},
	}
}

func canonical(id string, s metalv1.VMSpec) metalv1.VMSpec {
	s.Hostname = cmp.Or(s.Hostname, id)
	s.Power = cmp.Or(s.Power, metalv1.PowerRunning)
	s.SSHKeys = append([]string{}, s.SSHKeys...)
	for i, key := range s.SSHKeys {
		s.SSHKeys[i] = strings.TrimSpace(key)
	}
	if s.Metadata == nil {
		s.Metadata = map[string]string{}
	}
	s.Volumes = slices.SortedFunc(slices.Values(s.Volumes), func(a, b metalv1.VolumeAttachment) int { return cmp.Compare(a.ID, b.ID) })
	n := &s.Network
	n.Egress = cmp.Or(n.Egress, metalv1.EgressUplink)
	n.Firewall.Ingress = append([]metalv1.FirewallRule{}, n.Firewall.Ingress...)
	n.Firewall.Egress = append([]metalv1.FirewallRule{}, n.Firewall.Egress...)
	return s
}

// fingerprint identifies a canonical spec, except for the query strings of its URLs.
func fingerprint(s metalv1.VMSpec) string {
	for _, source := range []**metalv1.ImageSource{&s.Image.RootFS, &s.Image.Kernel, &s.Image.Initrd} {
		if *source != nil {
			url, _, _ := strings.Cut((*source).URL, "?")
			*source = &metalv1.ImageSource{URL: url, SHA256: (*source).SHA256}
		}
	}
	data, _ := json.Marshal(s) // a VMSpec always encodes
	return digest(string(data))
}

// validate repeats those of metald's checks that the server could fail by building a request wrongly.
func (h *Host) validate(id string, s metalv1.VMSpec) *metalv1.Fault {
	n, prefixes := s.Network, 0
	for _, rule := range slices.Concat(n.Firewall.Ingress, n.Firewall.Egress) {
		prefixes += len(rule.Prefixes)
	}
	switch {
	case s.CPUMillicores < 100 || s.CPUMillicores > 32000 || s.MemoryMiB < 64 || s.DiskMiB < 16:
		return faultf(metalv1.CodeInvalidRequest, "invalid request: cpu_millicores, memory_mib or disk_mib is out of range")
	case s.Image.RootFS == nil || (s.Image.Boot == metalv1.BootKernel) != (s.Image.Kernel != nil):
		return faultf(metalv1.CodeInvalidRequest, "invalid request: image: the files do not match the boot method")
	case n.PublicIPv4.IsValid() && n.Egress != metalv1.EgressUplink:
		return faultf(metalv1.CodeInvalidRequest, `invalid request: public_ipv4: requires egress "uplink"`)
	case prefixes > 50:
		return faultf(metalv1.CodeInvalidRequest, "invalid request: firewall: must have at most 50 prefix entries over all rules")
	}
	for _, other := range h.vms {
		o := other.spec.Network
		sameMesh := n.MeshIPv4.IsValid() && n.MeshIPv4 == o.MeshIPv4
		samePublic := n.PublicIPv4.IsValid() && n.PublicIPv4 == o.PublicIPv4
		if other.id != id && (sameMesh || samePublic) {
			return faultf(metalv1.CodeConflict, "an address is already in use by another virtual machine on this host")
		}
	}
	return nil
}

func (h *Host) add(id string, spec metalv1.VMSpec) *machine {
	h.vms[id] = &machine{
		id: id, spec: spec, fingerprint: fingerprint(spec), generation: 1, changedAt: time.Now(),
		observed: metalv1.Observed{State: metalv1.StateCreated, Addresses: []string{}},
	}
	return h.vms[id]
}

func (m *machine) checkMutable() *metalv1.Fault {
	switch {
	case m == nil:
		return faultf(metalv1.CodeNotFound, "virtual machine not found")
	case m.deleting:
		return faultf(metalv1.CodeConflict, "the virtual machine is being deleted")
	case m.lock != nil:
		return faultf(metalv1.CodeConflict, "the virtual machine is locked by migration %s", m.lock.ID)
	}
	return nil
}

func (h *Host) createVM(req *http.Request, spec metalv1.VMSpec) (any, *metalv1.Fault) {
	id := req.PathValue("id")
	spec = canonical(id, spec)
	if fault := h.validate(id, spec); fault != nil {
		return nil, fault
	}
	m := h.vms[id]
	if m == nil {
		if fault := h.claimVolumes(id, spec.Volumes); fault != nil {
			return nil, fault
		}
		return h.add(id, spec).view(), nil
	}
	if fault := m.checkMutable(); fault != nil {
		return nil, fault
	}
	if m.fingerprint != fingerprint(spec) {
		return nil, faultf(metalv1.CodeConflict, "a virtual machine with this ID already exists with a different spec")
	}
	m.spec.Image = spec.Image
	return m.view(), nil
}

func (h *Host) setManifest(req *http.Request, manifest metalv1.Manifest) (any, *metalv1.Fault) {
	m := h.vms[req.PathValue("id")]
	switch fault := m.checkMutable(); {
	case fault != nil:
		return nil, fault
	case manifest.Sequence < 1 || len(manifest.Data) > metalv1.MaxManifest:
		return nil, faultf(metalv1.CodeInvalidRequest, "invalid request: sequence or data is out of range")
	case manifest.Sequence < m.manifest.Sequence:
		return nil, faultf(metalv1.CodeConflict, "the virtual machine has a newer manifest")
	}
	m.manifest = manifest
	return m.view(), nil
}

// subresource adds a route that changes a VM. f edits a copy of the spec.
func subresource[In any](h *Host, method, name string, f func(m *machine, spec *metalv1.VMSpec, in In) *metalv1.Fault) {
	handle(h, method+" /v1/vms/{id}/"+name, http.StatusAccepted, func(req *http.Request, in In) (any, *metalv1.Fault) {
		m := h.vms[req.PathValue("id")]
		if fault := m.checkMutable(); fault != nil {
			return nil, fault
		}
		spec := m.spec
		if fault := cmp.Or(f(m, &spec, in), h.validate(m.id, spec)); fault != nil {
			return nil, fault
		}
		spec = canonical(m.id, spec)
		if fingerprint(spec) != fingerprint(m.spec) {
			m.observed.SSHKeysPending = m.observed.SSHKeysPending || !slices.Equal(spec.SSHKeys, m.spec.SSHKeys)
			m.changedAt = time.Now()
			m.generation++
		}
		m.spec = spec // its signed URLs may be new
		return m.view(), nil
	})
}

// usage returns the counters of a guest that keeps one CPU busy, if req asks for them.
func (m *machine) usage(req *http.Request) *metalv1.Usage {
	if m.observed.StartedAt == nil || req.URL.Query().Get("usage") != "true" {
		return nil
	}
	return &metalv1.Usage{CPUSeconds: time.Since(*m.observed.StartedAt).Seconds(), MemoryBytes: int64(m.process.MemoryMiB) << 20}
}

func (h *Host) routeVMs() {
	handle(h, "GET /v1/address-probe", http.StatusOK, func(req *http.Request, _ none) (any, *metalv1.Fault) {
		address := netip.MustParseAddr(req.URL.Query().Get("address"))
		return metalv1.AddressProbeResult{Conflict: h.conflict(address)}, nil
	})
	handle(h, "PUT /v1/vms/{id}", http.StatusAccepted, h.createVM)
	handle(h, "GET /v1/vms", http.StatusOK, func(req *http.Request, _ none) (any, *metalv1.Fault) {
		vms := h.views()
		for i := range vms {
			vms[i].Usage = h.vms[vms[i].ID].usage(req)
		}
		return metalv1.VMList{VMs: vms}, nil
	})
	handle(h, "GET /v1/vms/{id}", http.StatusOK, func(req *http.Request, _ none) (any, *metalv1.Fault) {
		m := h.vms[req.PathValue("id")]
		if m == nil {
			return nil, m.checkMutable()
		}
		vm := m.view()
		vm.Usage = m.usage(req)
		vm.IsCaller = m.id == h.callerID
		return vm, nil
	})
	handle(h, "GET /v1/vms/{id}/log", http.StatusOK, func(req *http.Request, _ none) (any, *metalv1.Fault) {
		const pageSize = 8
		log := []byte("running on " + h.Name + "\n")
		offset, _ := strconv.Atoi(req.URL.Query().Get("offset"))
		next := min(offset+pageSize, len(log))
		return metalv1.SerialLog{Data: log[min(offset, next):next], Next: int64(next), Size: int64(len(log))}, nil
	})
	handle(h, "DELETE /v1/vms/{id}", http.StatusAccepted, func(req *http.Request, _ none) (any, *metalv1.Fault) {
		m := h.vms[req.PathValue("id")]
		if m == nil || m.lock != nil {
			return nil, m.checkMutable()
		}
		if !m.deleting {
			m.deleting = true
			m.changedAt = time.Now()
			m.observed.Phase = metalv1.PhaseTeardownRuntime
		}
		return m.view(), nil
	})
	handle(h, "GET /v1/vms/{id}/manifest", http.StatusOK, func(req *http.Request, _ none) (any, *metalv1.Fault) {
		m := h.vms[req.PathValue("id")]
		if m == nil {
			return nil, m.checkMutable()
		}
		return m.manifest, nil
	})
	handle(h, "PUT /v1/vms/{id}/manifest", http.StatusOK, h.setManifest)
	subresource(h, http.MethodPut, "power", func(m *machine, spec *metalv1.VMSpec, in metalv1.Power) *metalv1.Fault {
		if fault := m.checkNoDiskMove(); fault != nil && in.State != metalv1.PowerStopped {
			return fault
		}
		if m.poweredOff && in.State == spec.Power {
			m.generation++
			m.changedAt = time.Now()
		}
		m.poweredOff, spec.Power = false, in.State
		return nil
	})
	subresource(h, http.MethodPost, "restart", func(m *machine, spec *metalv1.VMSpec, _ none) *metalv1.Fault {
		if spec.Power != metalv1.PowerRunning {
			return faultf(metalv1.CodeConflict, "cannot restart the virtual machine: its desired power state is %s, not running", spec.Power)
		}
		m.restarts++
		m.changedAt = time.Now()
		return nil
	})
	subresource(h, http.MethodPut, "compute", func(m *machine, spec *metalv1.VMSpec, in metalv1.Compute) *metalv1.Fault {
		spec.Compute = in
		if int64(in.MemoryMiB) > m.memoryMiB() {
			return h.fits(m, int64(in.MemoryMiB), 0)
		}
		return nil
	})
	subresource(h, http.MethodPut, "disk", func(m *machine, spec *metalv1.VMSpec, in metalv1.Disk) *metalv1.Fault {
		if in.DiskMiB < spec.DiskMiB {
			return faultf(metalv1.CodeInvalidRequest, "invalid request: disk_mib: must be at least the current size of %d MiB", spec.DiskMiB)
		}
		spec.DiskMiB = in.DiskMiB
		spec.DiskLimits = *cmp.Or(in.Limits, &spec.DiskLimits)
		if in.DiskMiB > m.spec.DiskMiB {
			return h.fits(m, 0, m.hostMiB(in.DiskMiB))
		}
		return nil
	})
	subresource(h, http.MethodPut, "network", func(_ *machine, spec *metalv1.VMSpec, in metalv1.NetworkSpec) *metalv1.Fault {
		spec.Network = in
		return nil
	})
	subresource(h, http.MethodPut, "storage-pool", setStoragePool)
	subresource(h, http.MethodPut, "devices", setDevices)
	subresource(h, http.MethodPut, "ssh-keys", func(_ *machine, spec *metalv1.VMSpec, in metalv1.SSHKeys) *metalv1.Fault {
		spec.SSHKeys = in.SSHKeys
		return nil
	})
	subresource(h, http.MethodPut, "metadata", func(_ *machine, spec *metalv1.VMSpec, in metalv1.Metadata) *metalv1.Fault {
		spec.Metadata = in.Metadata
		return nil
	})
}
