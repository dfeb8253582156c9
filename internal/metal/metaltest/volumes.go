package metaltest

import (
	"context"
	"maps"

	"freehold.dev/freehold/internal/metal/vm"
)

// Volume is the file of a volume.
type Volume struct {
	// Owner is the user that can open the file.
	Owner int
	// MountPoint is where the guest that has the volume has mounted it, if anywhere.
	MountPoint string
}

type volumes struct{ host *Host }

func (v volumes) Grant(a vm.Attachment, uid int) (vm.VolumeDevice, error) {
	return call(v.host, "Volumes.Grant", func() (vm.VolumeDevice, error) {
		file := v.host.Volumes[a.ID]
		if file == nil {
			return vm.VolumeDevice{}, &vm.RejectedError{Err: vm.ErrVolumeUnusable, Message: "volume " + a.ID + " is missing"}
		}
		if file.Owner != 0 && file.Owner != uid {
			v.host.violated("volume %s was granted to user %d while user %d had it", a.ID, uid, file.Owner)
		}
		file.Owner = uid
		return vm.VolumeDevice{Attachment: a}, nil
	})
}

func (v volumes) Revoke(id string) error {
	return run(v.host, "Volumes.Revoke", func() error {
		v.host.checkClosed(id)
		if file, ok := v.host.Volumes[id]; ok {
			*file = Volume{}
		}
		return nil
	})
}

func (v volumes) Remove(id string) error {
	return run(v.host, "Volumes.Remove", func() error {
		v.host.checkClosed(id)
		delete(v.host.Volumes, id)
		return nil
	})
}

// machines returns the parameters of all processes and pending launches.
func (h *Host) machines() map[string]vm.Machine {
	machines := maps.Clone(h.late)
	for name, p := range h.processes {
		machines[name] = p.machine
	}
	return machines
}

// checkClosed records a violation if a process has the volume open, or a pending launch would open it.
func (h *Host) checkClosed(id string) {
	for _, m := range h.machines() {
		for _, v := range m.Volumes {
			if v.ID == id {
				h.violated("volume %s was taken from %s, which can still write to it", id, m.ID)
			}
		}
	}
}

func (hv hypervisor) PluggedVolumes(_ context.Context, id string) (map[int]vm.PluggedVolume, error) {
	plugged := map[int]vm.PluggedVolume{}
	return plugged, hv.command("PluggedVolumes", id, func(p *process) {
		for _, v := range p.machine.Volumes {
			plugged[v.LUN] = vm.PluggedVolume{Bytes: v.SizeMiB << 20, Limits: p.machine.DiskLimits}
		}
	})
}

func (hv hypervisor) PlugVolume(_ context.Context, id string, v vm.VolumeDevice) error {
	return hv.command("PlugVolume", id, func(p *process) { p.machine.Volumes = append(p.volumesExcept(v.LUN), v) })
}

func (hv hypervisor) UnplugVolume(_ context.Context, id string, lun int) error {
	return hv.command("UnplugVolume", id, func(p *process) { p.machine.Volumes = p.volumesExcept(lun) })
}

func (p *process) volumesExcept(lun int) (others []vm.VolumeDevice) {
	for _, v := range p.machine.Volumes {
		if v.LUN != lun {
			others = append(others, v)
		}
	}
	return others
}

func (hv hypervisor) AgentConnected(_ context.Context, id string) (connected bool, err error) {
	err = hv.command("AgentConnected", id, func(*process) { connected = !hv.host.ignoreUpdates[id] })
	return connected, err
}

func (g guest) MountPoint(_ context.Context, d vm.GuestData, lun int) (string, error) {
	return call(g.host, "Guest.MountPoint", func() (string, error) {
		p := g.host.processes[d.ID]
		if p == nil || g.host.ignoreUpdates[d.ID] {
			return "", errNoProcess
		}
		for _, v := range p.machine.Volumes {
			if v.LUN == lun {
				return g.host.Volumes[v.ID].MountPoint, nil
			}
		}
		return "", nil
	})
}

// Plugged returns the volumes of a VM's process.
func (h *Host) Plugged(id string) []vm.VolumeDevice {
	h.mu.Lock()
	defer h.mu.Unlock()
	if p, ok := h.processes[id]; ok {
		return p.machine.Volumes
	}
	return nil
}
