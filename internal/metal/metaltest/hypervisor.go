package metaltest

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"
	"uuid"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
)

type process struct {
	machine vm.Machine
	state   vm.InstanceState
	started time.Time
	// late is set if the process started after its Launch call had failed.
	late   bool
	hung   bool
	frozen bool
}

var errNoProcess = errors.New("no process")

var errHung = errors.New("monitor timed out")

type hypervisor struct{ host *Host }

func (hv hypervisor) Instances(context.Context) ([]string, error) {
	return call(hv.host, "Hypervisor.Instances", func() ([]string, error) {
		return slices.Sorted(maps.Keys(hv.host.processes)), nil
	})
}

func (hv hypervisor) Probe(_ context.Context, id string) (vm.Instance, error) {
	return call(hv.host, "Hypervisor.Probe", func() (vm.Instance, error) {
		if p := hv.host.processes[id]; p != nil && p.hung {
			return vm.Instance{}, errHung
		}
		return hv.host.probe(id), nil
	})
}

func (h *Host) probe(id string) vm.Instance {
	p := h.processes[id]
	if p == nil {
		return vm.Instance{State: vm.Absent}
	}
	m := p.machine
	return vm.Instance{
		State: p.state, RestartGeneration: m.RestartGeneration, Compute: m.Compute,
		StartedAt: p.started, Disk: m.Disk.Path, DiskLimits: m.DiskLimits,
	}
}

// PinHardware keeps the UUID and firmware, and pins the host's machine type.
func (hv hypervisor) PinHardware(_ context.Context, m vm.Machine, firmware metalv1.Firmware) (vm.Hardware, error) {
	h := hv.host
	return call(h, "Hypervisor.PinHardware", func() (vm.Hardware, error) {
		if p := h.processes[m.ID]; p != nil {
			if !p.late {
				h.violated("%s was pinned while it had a process", m.ID)
			}
			return vm.Hardware{}, vm.ErrConflict
		}
		delete(h.late, m.ID)
		hw := m.Hardware
		if hw.Firmware == (vm.Firmware{}) {
			hw.UUID = cmp.Or(hw.UUID, uuid.New().String())
			hw.Firmware.Type = cmp.Or(firmware, metalv1.FirmwareBIOS)
		}
		hw.MachineType = h.MachineType
		return hw, h.HardwareError
	})
}

func (hv hypervisor) Launch(_ context.Context, m vm.Machine) error {
	h := hv.host
	h.mu.Lock()
	h.late[m.ID] = m // lets FinishLateLaunch start the process if a fault interrupts this call
	h.mu.Unlock()
	return run(h, "Hypervisor.Launch", func() error {
		if p := h.processes[m.ID]; p != nil {
			if !p.late {
				h.violated("%s was launched while it had a process", m.ID)
			}
			return vm.ErrConflict
		}
		a, attached := h.networks[m.Slot]
		switch disk := h.disks[m.ID]; {
		case !m.Disk.Shared && (disk == nil || disk.Path != m.Disk.Path || disk.Bytes != m.Disk.Bytes):
			h.violated("%s was launched with disk %v, want %v", m.ID, m.Disk, disk)
		case !attached || a.ID != m.ID:
			h.violated("%s was launched without its network", m.ID)
		case !slices.Equal(a.Bridged, m.Hardware.Devices.BridgedNICs):
			h.violated("%s was launched with the interfaces %v on the taps of %v", m.ID, m.Hardware.Devices.BridgedNICs, a.Bridged)
		case len(h.pinned[m.ID]) == 0 && (!m.Disk.Shared || m.Boot == metalv1.BootKernel):
			h.violated("%s was launched without a pinned image", m.ID)
		case h.seeds[m.ID].ID != m.ID:
			h.violated("%s was launched without a seed", m.ID)
		}
		h.launch(m)
		return nil
	})
}

func (h *Host) launch(m vm.Machine) *process {
	p := &process{machine: m, state: vm.Running, started: h.now}
	delete(h.late, m.ID)
	h.runtimeFiles[m.ID] = true
	h.processes[m.ID] = p
	h.received[m.ID] = h.seeds[m.ID]
	if h.OnLaunch != nil {
		h.OnLaunch(m.ID, m)
	}
	return p
}

// FinishLateLaunch starts the process of an interrupted Launch call, unless it was cleaned up
// since.
func (h *Host) FinishLateLaunch(id string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	m, ok := h.late[id]
	if _, attached := h.networks[m.Slot]; !ok || !attached || h.processes[id] != nil || h.disks[id] == nil {
		return
	}
	p := h.launch(m)
	p.late = true
	h.changed(id)
}

// command runs a monitor command, which fails if the process is missing or hung.
func (hv hypervisor) command(name, id string, f func(*process)) error {
	return run(hv.host, "Hypervisor."+name, func() error {
		p := hv.host.processes[id]
		if p == nil {
			return errNoProcess
		}
		if p.hung {
			return errHung
		}
		f(p)
		return nil
	})
}

func (hv hypervisor) PowerButton(_ context.Context, id string) error {
	return hv.command("PowerButton", id, func(p *process) {
		hv.host.notifyStop(id, p)
		if p.state == vm.Running && !hv.host.ignoreButton[id] {
			p.state = vm.Halted
			hv.host.changed(id)
		}
	})
}

func (hv hypervisor) Kill(_ context.Context, id string) error {
	return run(hv.host, "Hypervisor.Kill", func() error {
		delete(hv.host.late, id)
		if p := hv.host.processes[id]; p != nil {
			hv.host.notifyStop(id, p)
			delete(hv.host.processes, id)
		}
		return nil
	})
}

func (h *Host) notifyStop(id string, p *process) {
	if p.state != vm.Halted && h.OnStop != nil {
		h.OnStop(id, p.machine)
	}
}

func (hv hypervisor) Pause(_ context.Context, id string) error {
	return hv.command("Pause", id, func(p *process) {
		if p.state == vm.Running {
			p.state = vm.Paused
		}
	})
}

func (hv hypervisor) Resume(_ context.Context, id string) error {
	return hv.command("Resume", id, func(p *process) {
		if p.state == vm.Paused || p.state == vm.Stuck {
			p.state = vm.Running
		}
	})
}

func (hv hypervisor) GrowDisk(_ context.Context, id string, bytes int64) error {
	return hv.command("GrowDisk", id, func(*process) { hv.host.disks[id].Bytes = bytes })
}

func (hv hypervisor) LimitDisk(_ context.Context, id string, limits metalv1.DiskLimits) error {
	return hv.command("LimitDisk", id, func(p *process) { p.machine.DiskLimits = limits })
}

func (hv hypervisor) Remove(_ context.Context, id string) error {
	return run(hv.host, "Hypervisor.Remove", func() error {
		if hv.host.processes[id] != nil {
			hv.host.violated("runtime files of %s were removed while it had a process", id)
		}
		delete(hv.host.runtimeFiles, id)
		return nil
	})
}

func (hv hypervisor) OnChange(f func(id string)) {
	hv.host.mu.Lock()
	defer hv.host.mu.Unlock()
	hv.host.changed = f
}

// Instance returns the state of a VM's process.
func (h *Host) Instance(id string) vm.Instance {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.probe(id)
}

// CrashProcess simulates a QEMU crash.
func (h *Host) CrashProcess(id string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.processes[id] != nil {
		delete(h.processes, id)
		h.changed(id)
	}
}

// PowerOff simulates a guest that powers itself off.
func (h *Host) PowerOff(id string) { h.transition(id, vm.Running, vm.Halted) }

// FailIO pauses a guest on a disk write error.
func (h *Host) FailIO(id string) { h.transition(id, vm.Running, vm.Stuck) }

func (h *Host) transition(id string, from, to vm.InstanceState) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if p := h.processes[id]; p != nil && p.state == from {
		p.state = to
		h.changed(id)
	}
}

// Hang makes a VM's process unresponsive until it is killed.
func (h *Host) Hang(id string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.processes[id].hung = true
	h.changed(id)
}

// IgnorePowerButton sets whether a guest ignores the power button.
func (h *Host) IgnorePowerButton(id string, ignoreButton bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.ignoreButton[id] = ignoreButton
}

// AddOrphan creates a process, disk and network that have no VM record.
func (h *Host) AddOrphan(id string, slot int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.processes[id] = &process{machine: vm.Machine{ID: id, Slot: slot}, state: vm.Running, started: h.now}
	h.runtimeFiles[id] = true
	h.disks[id] = &vm.Disk{Path: id}
	h.networks[slot] = network.Attachment{ID: id, Slot: slot}
}

func (hv hypervisor) ChangeCDs(_ context.Context, id string, cds map[int]image.Files) error {
	return hv.command("ChangeCDs", id, func(p *process) { p.machine.CDs = cds })
}

// Machine returns the present parameters of a VM's process, which must exist.
func (h *Host) Machine(id string) vm.Machine {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.processes[id].machine
}
