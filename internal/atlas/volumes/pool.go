package volumes

import (
	"cmp"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/store"
)

// A detached volume changes its storage pool on one host:
//
//  1. The server records the target, which reserves space or gets the host a key.
//  2. The host copies the data, and switches to the copy once that is durable.
//  3. The server records the new pool, and the one that the volume has left.
//  4. It erases the volume's namespace there. Only then can the next change begin, which may lead back.

func gatherPools(view store.Reader, f *facts) (err error) {
	f.pools = map[string]atlas.Pool{}
	for _, name := range append(atlas.VolumePools(f.volume), atlasv1.DefaultStoragePool) {
		if f.pools[name], err = atlas.LookupPool(view, name); err != nil {
			return err
		}
	}
	return nil
}

// wantedPool returns the pool in the spec.
func (f *facts) wantedPool() atlas.Pool { return f.pools[f.volume.Spec.StoragePool] }

// changesPool reports whether the data of v is not in the pool of its spec yet.
func changesPool(v *atlas.Volume) bool {
	return v.Status.ID != "" && atlas.DataPool(v) != v.Spec.StoragePool
}

// observePool records which pool has the data. A host names it only if it is shared.
func (d *decision) observePool(own *metalv1.Volume) {
	s := &d.status
	pool := own.StoragePool
	for _, name := range []string{s.StoragePool, s.TargetStoragePool, d.volume.Spec.StoragePool, atlasv1.DefaultStoragePool} {
		if pool == "" && name != "" && !d.pools[name].Shared {
			pool = name
		}
	}
	if pool != s.StoragePool {
		d.leave(s.StoragePool)
		s.StoragePool = pool
	}
	copying := own.State == metalv1.VolumeCopying
	if s.FormerStoragePool == pool || (copying && s.FormerStoragePool == own.TargetStoragePool) {
		s.FormerStoragePool = "" // the database was out of date
	}
	abandoned := s.TargetStoragePool != d.volume.Spec.StoragePool && !copying
	switch {
	case s.TargetStoragePool == "":
		return
	case s.TargetStoragePool == pool:
	case abandoned:
		d.leave(s.TargetStoragePool)
	default:
		return
	}
	s.TargetStoragePool = ""
	s.Progress = nil
}

// leave records that the volume's namespace in the named pool is to be erased, if it has one.
func (d *decision) leave(pool string) {
	if d.pools[pool].Shared {
		d.status.FormerStoragePool = pool
	}
}

// erasable returns the pool in which to erase the volume's namespace now, or "". It requires the word of the volume's
// host, from this run, that the data is elsewhere.
func erasable(f *facts, s *atlasv1.VolumeStatus) string {
	former := s.FormerStoragePool
	if former != f.volume.Status.FormerStoragePool {
		return "" // it is not durable yet
	}
	if own := f.copies[s.Host]; own != nil && own.StoragePool != former && own.TargetStoragePool != former {
		return former
	}
	if s.State == atlasv1.VolumeUnallocated && f.doubt == "" {
		return former
	}
	return ""
}

// erase erases what the volume has left in a former pool or, if next finalizes it, in any pool. It updates status, and
// returns the step to report.
func (r *run) erase(f *facts, status *atlasv1.VolumeStatus, next step) step {
	namespace := metalv1.VolumeNamespace(r.id)
	if next.action != doFinalize {
		pool := erasable(f, status)
		if pool == "" {
			return next
		}
		waitingFor := r.cfg.Erase(pool, namespace)
		if waitingFor == "" {
			status.FormerStoragePool = ""
		} else if next.awaitsErasure {
			next.message += ": " + waitingFor
		}
		return next
	}
	if !slices.Contains(r.volume.Finalizers, atlasv1.Finalizer) {
		return next // it was removed by force
	}
	for _, pool := range []*string{&status.FormerStoragePool, &status.TargetStoragePool, &status.StoragePool} {
		if p := f.pools[*pool]; !p.Shared && !p.Missing {
			continue
		}
		if isProtected(r.volume) {
			return protectedDeletion()
		}
		if waitingFor := r.cfg.Erase(*pool, namespace); waitingFor != "" {
			return waiting(reasonDeleting, "erasing the data: %s", waitingFor)
		}
		*pool = ""
	}
	return next
}

func (d *decision) awaitErasure() step {
	next := waiting(reasonMoving, "erasing the copy in storage pool %s", d.status.FormerStoragePool)
	next.awaitsErasure = true
	return next
}

// followCopy handles a volume that its host is copying to another pool.
func (d *decision) followCopy(own *metalv1.Volume) step {
	s, target := &d.status, d.wantedPool()
	if target.Missing {
		return stalled(reasonPoolNotReady, "%s", target.Unready)
	}
	canceling := waiting(reasonMoving, "canceling the move from storage pool %s", s.StoragePool)
	if own.TargetStoragePool == own.StoragePool {
		return canceling // the status keeps the abandoned target, which has yet to be erased
	}
	if own.TargetStoragePool != target.OnHosts() || d.volume.Deleting() {
		return canceling.copyTo(own.StoragePool, s.Host)
	}
	s.TargetStoragePool = target.Name
	if p := own.Progress; p != nil && d.now.Sub(d.volume.UpdatedAt) >= progressInterval {
		s.Progress = &atlasv1.Progress{Bytes: p.Bytes, TotalBytes: p.TotalBytes}
	}
	if own.Error != nil && !atlas.AwaitsKey(own.Error, d.volume.Status.Readiness, reasonMoving, d.now.Sub(d.volume.UpdatedAt)) {
		return waiting(reasonHostError, "host %s cannot copy the volume to storage pool %s, and keeps trying: %s; to cancel, revert spec.storagePool",
			s.Host, target.Name, own.Error.Message)
	}
	return d.copying()
}

func (d *decision) copying() step {
	return waiting(reasonMoving, "copying the volume from storage pool %s to %s", d.status.StoragePool, d.volume.Spec.StoragePool)
}

// changePool handles a detached volume whose data is not in the pool of its spec.
func (d *decision) changePool(own *metalv1.Volume) step {
	s, target := &d.status, d.wantedPool()
	unready := cmp.Or(target.Unready, d.pools[s.StoragePool].Unusable())
	recorded := changesPool(d.volume) && s.Host == d.volume.Status.Host && s.StoragePool == d.volume.Status.StoragePool
	switch {
	case s.FormerStoragePool != "":
		return d.awaitErasure()
	case unready != "":
		return waiting(reasonPoolNotReady, "%s", unready)
	case len(d.leftovers()) > 0 || !recorded:
		return d.copying() // first finish or store what came before
	case manifestOf(own).StoragePool != target.Name:
		// With the manifest, a server whose database is older does not copy the volume back.
		return d.copying().send(doPublish, s.Host)
	case s.TargetStoragePool == target.Name:
		return d.copying().copyTo(target.OnHosts(), s.Host)
	}
	if obstacle := d.need.Obstacle(d.candidate(s.Host)); obstacle != "" {
		return d.moveToPool(obstacle)
	}
	if own.StoragePool == target.OnHosts() {
		s.StoragePool = target.Name // both pools are the host's disk
	} else {
		s.TargetStoragePool = target.Name
		s.State = atlasv1.VolumeMoving
	}
	return d.copying()
}

// moveToPool moves the volume to a host on which it can change its pool. obstacle is why its own cannot do that.
func (d *decision) moveToPool(obstacle string) step {
	destination := d.need.Choose(d.candidates, append(d.hostsWith(metalv1.VolumeMigrating), d.avoided(), d.status.Host))
	if destination != "" {
		return d.startMove(destination)
	}
	if d.avoided() != "" {
		return d.moveFailed()
	}
	return stalled(reasonUnschedulable, "no host can move the volume from storage pool %s to %s (%s: %s); correct that, or revert spec.storagePool",
		d.status.StoragePool, d.volume.Spec.StoragePool, d.status.Host, obstacle)
}
