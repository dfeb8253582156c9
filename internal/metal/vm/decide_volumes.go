package vm

// observeVolumes records the sizes with which the VM has its volumes, or would have them after a launch.
func (d *decision) observeVolumes() {
	absent := d.obs.Instance.State == Absent
	if !absent && d.obs.Volumes == nil {
		return
	}
	sizes := map[string]int64{}
	for _, a := range d.spec.Attachments {
		plugged, ok := d.obs.Volumes[a.LUN]
		switch {
		case absent:
			sizes[a.ID] = a.SizeMiB
		case ok && plugged.Limits == d.obs.Instance.DiskLimits:
			sizes[a.ID] = plugged.Bytes >> 20
		}
	}
	if len(sizes) == 0 {
		sizes = nil
	}
	d.status.Checkpoint.VolumeMiB = sizes
}

// volumeAction returns the action that the volumes of a process need next, and whether it is due. Detaching
// and attaching can each fail for a long time, so neither waits for the other.
func (d *decision) volumeAction() (a Action, due bool) {
	detach := len(d.spec.UnwantedVolumes()) > 0
	attach := len(d.status.PendingVolumes(d.spec)) > 0
	_, detachFailed := d.backoff(DoDetachVolumes)
	_, attachFailed := d.backoff(DoAttachVolumes)
	switch {
	case attach && !attachFailed:
		return DoAttachVolumes, true
	case detach:
		return DoDetachVolumes, !detachFailed
	case attach:
		return DoAttachVolumes, false
	}
	return DoNothing, false
}
