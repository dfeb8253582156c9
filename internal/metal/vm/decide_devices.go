package vm

import metalv1 "freehold.dev/freehold/api/metal"

// devices returns the devices of the observed process, or else those of the next one.
func (d *decision) devices() metalv1.Devices {
	return devicesOf(d.record, d.obs.Instance.State != Absent)
}

func (d *decision) networkDigest() string { return networkDigest(d.spec, d.devices()) }

// hardwarePending reports whether a restart would change the CPU, memory or devices.
func (d *decision) hardwarePending() bool {
	if d.obs.Instance.State == Absent {
		return false
	}
	return d.obs.Instance.Compute != d.spec.Compute || !equalJSON(d.devices(), d.spec.Devices)
}

// observeDevices records which discs the process has. It discards a link that was set up for other interfaces,
// before a process started or exited.
func (d *decision) observeDevices() {
	if d.networkDigest() != NetworkDigest(d.record) {
		d.obs.Link = nil
	}
	cp := &d.status.Checkpoint
	switch {
	case d.obs.Instance.State == Absent:
		cp.CDDigest = ""
	case d.obs.CDsLoaded:
		cp.CDDigest = d.spec.CDDigest()
	case cp.CDDigest != d.spec.CDDigest():
		cp.CDDigest = ""
	}
}

func (d *decision) needsCDs() bool { return d.devices().CDDrives > 0 && !d.obs.CDsLoaded }
