package volumes

import (
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
)

const (
	// stallTimeout is how long a move may go without progress before it is canceled.
	stallTimeout = 10 * time.Minute
	// moveCooldown is how long the destination of such a move is then avoided.
	moveCooldown = 5 * time.Minute
	// progressInterval is the least time between two writes of a move's progress.
	progressInterval = 2 * time.Second
	// drainConcurrency is how many volumes a drain moves at a time.
	drainConcurrency = 2
)

const lockedCopy = `a migration has left a locked copy there, which "metald vm delete --force" of its stale VM unlocks`

// avoided returns the destination of a move that has recently failed, or "".
func (d *decision) avoided() string {
	failed := d.status.FailedMove
	if failed != nil && d.now.Sub(failed.At) < moveCooldown {
		return failed.Destination
	}
	return ""
}

func (d *decision) moveFailed() step {
	failed := d.status.FailedMove
	return stalled(reasonMoveFailed, "the move to host %s made no progress, and is retried after %v: %s", failed.Destination, moveCooldown, failed.Message)
}

func (d *decision) moveToUser() step {
	blocked := d.checkUserHost()
	if blocked.reason != "" {
		return blocked
	}
	if d.has(d.user.Status.Host, metalv1.VolumeMigrating) {
		return cannotStore(d.user.Status.Host, lockedCopy)
	}
	if d.avoided() == d.user.Status.Host {
		return d.moveFailed()
	}
	return d.startMove(d.user.Status.Host)
}

func (d *decision) evacuate() step {
	locked := d.hostsWith(metalv1.VolumeMigrating)
	switch destination := d.need.Choose(d.candidates, append(locked, d.avoided(), d.status.Host)); {
	case d.wantedPool().Unusable() != "":
		return waiting(reasonPoolNotReady, "%s", d.wantedPool().Unusable())
	case destination == "" && d.avoided() != "":
		return d.moveFailed()
	case destination == "" && len(locked) > 0:
		return stalled(reasonUnschedulable, "host %s is draining, and no host can take the volume; host %s: %s", d.status.Host, locked[0], lockedCopy)
	case destination == "" && d.wantedPool().Shared:
		return stalled(reasonUnschedulable, "host %s is draining, and no other available host can use storage pool %s; add one, or stop the drain",
			d.status.Host, d.volume.Spec.StoragePool)
	case destination == "":
		return stalled(reasonUnschedulable, "host %s is draining, and no available host of storage pool %s has %s free; make room, or stop the drain",
			d.status.Host, d.volume.Spec.StoragePool, atlas.FormatMiB(d.need.SizeMiB))
	case d.leaving >= drainConcurrency:
		return waiting(reasonMoving, "waiting for other volumes to leave host %s", d.status.Host)
	default:
		return d.startMove(destination)
	}
}

func (d *decision) startMove(destination string) step {
	if d.copies[destination] != nil {
		return waiting(reasonMoving, "waiting for host %s to delete an earlier copy", destination)
	}
	d.status.State = atlasv1.VolumeMoving
	d.status.FailedMove = nil
	d.status.Move = &atlasv1.VolumeMove{ID: d.moveID, Destination: destination, StartedAt: d.now, AdvancedAt: d.now}
	return d.moving()
}

func (d *decision) moving() step {
	return waiting(reasonMoving, "moving the volume from host %s to host %s", d.status.Host, d.status.Move.Destination)
}

// endMove forgets the move. Later decisions activate a copy that is still exported, and delete the other.
func (d *decision) endMove() step {
	next := d.moving()
	if d.has(d.status.Host, metalv1.VolumeExported) && !d.inMove(d.status.Host, metalv1.VolumeExported) {
		d.status.State = atlasv1.VolumeUnknown // the export is for a move that this database has not canceled
	}
	if d.mayHaveFinished() && (d.silent(d.status.Host) || d.has(d.status.Host, metalv1.VolumeExported)) {
		d.status.State = atlasv1.VolumeUnknown
	}
	d.status.Move, d.status.Progress = nil, nil
	return next
}

// mayHaveFinished reports whether the database may have lost the end of the move. The source then still has its
// copy if it was removed by force, but a host that cannot be asked has a newer one.
func (d *decision) mayHaveFinished() bool {
	return d.doubt != "" && d.status.Move.StartedAt.Before(d.started)
}

// inMove reports whether host has a copy that belongs to the move, in one of the states.
func (d *decision) inMove(host string, states ...metalv1.VolumeState) bool {
	return d.has(host, states...) && d.copies[host].Move == d.status.Move.ID
}

func (d *decision) moveNeeded() bool {
	source, destination := d.hosts[d.status.Host], d.hosts[d.status.Move.Destination]
	switch {
	case source == nil || destination == nil || d.volume.Deleting():
		return false
	case changesPool(d.volume):
		return !destination.Spec.Drain
	case d.user != nil:
		return d.user.Status.Host == destination.Name
	}
	return d.draining && !destination.Spec.Drain
}

// lostEnd returns the source or destination of a shared volume's move if that host is lost, or "". The failover controller
// then ends the move. Canceling it here would let a fenced host keep its key, or make the volume Lost if the host was removed.
func (d *decision) lostEnd() string {
	s := &d.status
	if !d.pools[s.StoragePool].Shared {
		return ""
	}
	for _, name := range []string{s.Host, s.Move.Destination} {
		if host := d.hosts[name]; host != nil && atlas.IsFencedOff(host) {
			return name
		}
	}
	if d.hosts[s.Host] == nil && !s.Move.Committed && !d.volume.Deleting() {
		return s.Host
	}
	return ""
}

// advanceMove follows the steps that [metalv1.VolumeState] describes.
func (d *decision) advanceMove() step {
	s, move := &d.status, d.status.Move
	if lost := d.lostEnd(); lost != "" {
		return d.reassure(waiting(reasonHostUnreachable, "host %s was lost during the move; waiting for it to be fenced off from the volume", lost))
	}
	if move.Committed {
		return d.finishMove()
	}
	from, to := d.copies[s.Host], d.copies[move.Destination]
	exported := d.inMove(s.Host, metalv1.VolumeExported)
	d.noteProgress(to)
	switch {
	case !d.moveNeeded():
		return d.endMove()
	case exported && d.inMove(move.Destination, metalv1.VolumeReceived) && to.Error == nil:
		move.Committed = true
		return d.moving()
	case d.now.Sub(move.AdvancedAt) >= stallTimeout:
		s.FailedMove = &atlasv1.FailedMove{Destination: move.Destination, Message: atlas.ReadyCondition(s.Readiness).Message, At: d.now}
		return d.endMove()
	case d.silent(s.Host):
		return d.awaitHost(s.Host)
	case d.silent(move.Destination):
		return d.awaitHost(move.Destination)
	case to == nil && exported && d.mayHaveFinished():
		return d.mayHaveMoved()
	case to == nil && exported:
		return d.moving().send(doReceive, move.Destination)
	case to == nil && d.has(s.Host, metalv1.VolumeReady) && from.VirtualMachineID == "":
		return d.moving().send(doExport, s.Host)
	case !exported || !d.inMove(move.Destination, metalv1.VolumeReceiving, metalv1.VolumeReceived):
		// A restored database may have a move that was canceled. Its copy lacks the writes since then.
		return d.endMove()
	case to.Error != nil:
		return waiting(reasonHostError, "host %s cannot receive the volume, and keeps trying: %s", move.Destination, to.Error.Message)
	}
	return d.moving()
}

// awaitHost returns the step for a host that has not said whether it has a copy.
func (d *decision) awaitHost(host string) step {
	switch {
	case !atlas.HostResponds(d.hosts[host]):
		return unreachable(host)
	case d.failures[host] != nil:
		return hostError(host, d.failures[host])
	}
	return step{}
}

// noteProgress records how far the destination, whose copy may be nil, has come.
func (d *decision) noteProgress(to *metalv1.Volume) {
	s := &d.status
	if to == nil || to.Progress == nil || d.now.Sub(s.Move.AdvancedAt) < progressInterval {
		return
	}
	if s.Progress == nil || to.Progress.Bytes != s.Progress.Bytes {
		s.Progress = &atlasv1.Progress{Bytes: to.Progress.Bytes, TotalBytes: to.Progress.TotalBytes}
		s.Move.AdvancedAt = d.now
	}
}

// finishMove deletes the source's copy, but only while the destination confirms that it has its own.
func (d *decision) finishMove() step {
	source, destination := d.status.Host, d.status.Move.Destination
	received := d.inMove(destination, metalv1.VolumeReceived) && d.copies[destination].Error == nil
	writable := slices.DeleteFunc(d.hostsWith(metalv1.VolumeReady, metalv1.VolumeMigrating), d.stray)
	switch {
	case d.silent(destination):
		return d.awaitHost(destination)
	case !received || len(writable) > 0:
		next := d.endMove()
		sourceEmpty := !d.silent(source) && (d.copies[source] == nil || d.has(source, metalv1.VolumeDeleting))
		if sourceEmpty || slices.Contains(writable, destination) {
			d.status.Host = destination
		}
		return next
	case d.silent(source):
		return d.awaitHost(source)
	case d.inMove(source, metalv1.VolumeExported):
		return d.moving().send(doDelete, source)
	case d.has(source, metalv1.VolumeDeleting):
		return waiting(reasonMoving, "waiting for host %s to delete its copy", source)
	case d.copies[source] != nil:
		return d.endMove()
	}
	return d.moving().send(doActivate, destination)
}
