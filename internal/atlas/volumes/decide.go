package volumes

import (
	"fmt"
	"maps"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/placement"
	"freehold.dev/freehold/internal/kernel/differences"
)

// facts is all that determines the next step of a volume.
type facts struct {
	volume *atlas.Volume
	// copies has the response of each host that may have the volume, which is nil if it has no copy.
	copies map[string]*metalv1.Volume
	// failures has the error of each host on which reading the volume keeps failing.
	failures map[string]error
	// holders has the stored VM that holds each of the copies, if there is one.
	holders map[string]*atlas.VM
	// user is the VM that needs the volume on its host, or nil. hold is why its spec may be out of date.
	user *atlas.VM
	hold string
	// failingOver is the VM that awaits recovery with the volume, or nil.
	failingOver *atlas.VM

	// hosts has at least those that the volume, its copies and its user are on, unless they were removed.
	hosts map[string]*atlas.Host
	// pools has the storage pools that the volume names, and the default one.
	pools map[string]atlas.Pool
	// candidates and need are set only if the volume may need another host.
	candidates []placement.Host
	need       placement.Volume
	// draining is set if the volume's host is certain to be drained. leaving counts the moves from it.
	draining bool
	leaving  int
	// doubt is why the volume may be on a host that the server has not asked, or "". Like namesake, it is
	// not set while the volume's host has a writable copy.
	doubt string
	// namesake is an unknown volume that was created under the same name, or zero.
	namesake meta.ObjectReference

	// started is when the server started. Anything earlier may come from an outdated database.
	now, started time.Time
	// moveID is an unused ID.
	moveID string
}

// silent reports whether host exists, but has not said whether it has a copy.
func (f *facts) silent(host string) bool {
	_, responded := f.copies[host]
	return !responded && f.hosts[host] != nil
}

// has reports whether host has a copy in one of the states. One that is changing its pool counts as ready.
func (f *facts) has(host string, states ...metalv1.VolumeState) bool {
	seen := f.copies[host]
	if seen != nil && seen.State == metalv1.VolumeCopying {
		return slices.Contains(states, metalv1.VolumeReady)
	}
	return seen != nil && slices.Contains(states, seen.State)
}

// hostsWith returns the hosts that have a copy in one of the states, sorted.
func (f *facts) hostsWith(states ...metalv1.VolumeState) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(f.copies)), func(host string) bool { return !f.has(host, states...) })
}

// inUseOn reports whether a VM that is assigned to host holds the copy there.
func (f *facts) inUseOn(host string) bool {
	return f.holders[host] != nil && f.holders[host].Status.Host == host
}

// abandoned reports whether the copy on host is locked by a migration that the server is not running.
func (f *facts) abandoned(host string) bool {
	if !f.has(host, metalv1.VolumeMigrating) {
		return false
	}
	holder := f.holders[host]
	if holder == nil || holder.Status.Migration == "" {
		return true
	}
	_, takesPart := atlas.Reserved(holder, host)
	return !takesPart
}

// decision is the work in progress of decide.
type decision struct {
	*facts
	status atlasv1.VolumeStatus
}

// decide returns the volume's new status, apart from its readiness, and the next step. A request is sent
// before the status is stored, so a decision that must be durable first comes without one.
func decide(f *facts) (atlasv1.VolumeStatus, step) {
	d := &decision{facts: f, status: f.volume.Status}
	next := d.next()
	return d.status, next
}

func (d *decision) next() step {
	s := &d.status
	if s.Move != nil {
		s.Move = new(*s.Move)
		return d.advanceMove()
	}
	s.Host = d.locate()
	switch {
	case d.failingOver != nil:
		s.State = atlasv1.VolumeAttaching
		next := d.reassure(waiting(reasonAttaching, "VM %s is failing over", d.failingOver.Name))
		if d.hasRemainsOfMove(s.Host) || d.hasDetachedCopy(s.Host) {
			return next.send(doDelete, s.Host) // the host would refuse to recover the VM
		}
		return next
	case d.silent(s.Host) && atlas.HostResponds(d.hosts[s.Host]):
		return d.awaitHost(s.Host)
	case d.silent(s.Host):
		presumeAttached(s, d.user)
		s.State = atlasv1.VolumeUnknown
		return d.reassure(unreachable(s.Host))
	case d.mustRecover():
		return d.recover()
	case !d.has(s.Host, metalv1.VolumeReady, metalv1.VolumeMigrating, metalv1.VolumeExported):
		return d.missing()
	}
	s.Recovering = false
	own := d.copies[s.Host]
	if own.State == metalv1.VolumeExported {
		return d.reactivate(own)
	}
	d.observe(own)
	next := d.converge(own)
	busy := next.action != doNothing || s.Move != nil
	intact := own.State == metalv1.VolumeReady && own.Error == nil
	if busy || !intact {
		return next
	}
	leftovers := d.leftovers()
	if len(leftovers) > 0 {
		return next.send(doDelete, leftovers[0])
	}
	// If the volume has only just been found here, its manifest may be newer than the database.
	compared := s.Host == d.volume.Status.Host
	if compared && own.Manifest != encodeManifest(d.volume, manifestOf(own).Sequence) {
		return next.send(doPublish, s.Host)
	}
	return next
}

// mustRecover reports whether the volume's new host has yet to take it over from a lost one.
func (d *decision) mustRecover() bool {
	s := &d.status
	if !s.Recovering {
		return false
	}
	if d.volume.Deleting() {
		return d.hasRemainsOfMove(s.Host)
	}
	return d.hosts[s.Host] != nil && !d.has(s.Host, metalv1.VolumeReady, metalv1.VolumeMigrating)
}

// hasRemainsOfMove reports whether host has one end of a move in a shared pool, which holds no data of its own.
func (d *decision) hasRemainsOfMove(host string) bool {
	return d.has(host, metalv1.VolumeExported, metalv1.VolumeReceiving, metalv1.VolumeReceived) && d.copies[host].StoragePool != ""
}

// hasDetachedCopy reports whether host has the volume in its shared pool, but no VM there holds it.
func (d *decision) hasDetachedCopy(host string) bool {
	seen := d.copies[host]
	if seen == nil || seen.State != metalv1.VolumeReady {
		return false
	}
	return seen.VirtualMachineID == "" && seen.StoragePool != "" && seen.StoragePool == d.status.StoragePool
}

// recover has the volume's new host take it over from a lost one.
func (d *decision) recover() step {
	s := &d.status
	s.State = atlasv1.VolumeMoving
	next := waiting(reasonMoving, "its former host was lost; waiting for host %s to take the volume over", s.Host)
	switch {
	case d.has(s.Host, metalv1.VolumeDeleting):
		return next
	case d.copies[s.Host] != nil: // left by a move that the loss has interrupted
		return next.send(doDelete, s.Host)
	}
	next.pool = s.StoragePool
	return next.send(doCreate, s.Host)
}

// reassure adds to the message of next that the data of a shared volume does not depend on its host.
func (d *decision) reassure(next step) step {
	if pool := d.status.StoragePool; d.pools[pool].Shared && d.status.ID != "" {
		next.message += "; the data is intact in storage pool " + pool
	}
	return next
}

// reactivate makes the source of a canceled move writable. The state Moving records that this server has
// canceled it. Any other move may have been committed after a backup.
func (d *decision) reactivate(own *metalv1.Volume) step {
	s := &d.status
	canceled := s.State == atlasv1.VolumeMoving && !d.volume.UpdatedAt.Before(d.started)
	if !canceled && d.doubt != "" {
		s.State = atlasv1.VolumeUnknown
		return d.mayHaveMoved()
	}
	d.observe(own)
	return waiting(reasonMoving, "canceling the move from host %s", s.Host).send(doActivate, s.Host)
}

func (d *decision) mayHaveMoved() step {
	return waiting(reasonHostUnreachable, "the volume may have moved from host %s, and %s", d.status.Host, d.doubt)
}

func (d *decision) stray(host string) bool { return slices.Contains(d.status.StrayCopies, host) }

// leftovers returns the destinations of canceled moves that still have their copy. It omits stray copies,
// which may be newer than the one in use.
func (d *decision) leftovers() []string {
	return slices.DeleteFunc(d.hostsWith(metalv1.VolumeReceiving, metalv1.VolumeReceived), d.stray)
}

// locate returns the host whose copy is the volume. It differs from the stored one after the migration of a
// VM, or if the database was restored.
func (d *decision) locate() string {
	s := &d.status
	if d.inUseOn(s.Host) || d.volume.Deleting() || s.Recovering {
		return s.Host
	}
	// The volume's host gets the key of a shared volume, so a host must not become that by its own word.
	shared := d.pools[s.StoragePool].Shared
	for _, host := range d.hostsWith(metalv1.VolumeReady, metalv1.VolumeMigrating) {
		if d.inUseOn(host) && !d.abandoned(host) && (!shared || atlas.MayHold(d.holders[host], d.volume)) {
			return host
		}
	}
	if d.silent(s.Host) || d.has(s.Host, metalv1.VolumeReady, metalv1.VolumeMigrating) || s.State == atlasv1.VolumeLost {
		return s.Host
	}
	found := d.hostsWith(metalv1.VolumeReady)
	if len(found) == 0 {
		found = d.hostsWith(metalv1.VolumeExported)
	}
	// A stray copy may lack writes, so only the operator can choose it.
	if len(found) == 1 && !d.stray(found[0]) {
		return found[0]
	}
	return s.Host
}

// noteStrays records the copies on found as stray, along with the abandoned ones. A copy remains stray until
// it is gone or has become the volume.
func (d *decision) noteStrays(found []string) {
	s := &d.status
	abandoned := slices.DeleteFunc(d.hostsWith(metalv1.VolumeMigrating), func(host string) bool { return !d.abandoned(host) })
	s.StrayCopies = slices.DeleteFunc(atlas.Union(s.StrayCopies, found, abandoned), func(host string) bool {
		if d.has(host, metalv1.VolumeReady, metalv1.VolumeMigrating, metalv1.VolumeExported) {
			return host == s.Host
		}
		return !d.silent(host) && !d.has(host, metalv1.VolumeReceived)
	})
}

// contested reports whether there is a stray copy that the operator could choose instead.
func (d *decision) contested() bool {
	return slices.ContainsFunc(d.status.StrayCopies, func(host string) bool { return !d.has(host, metalv1.VolumeMigrating) })
}

func (d *decision) strayHint() string {
	host := d.status.StrayCopies[0]
	return fmt.Sprintf("host %s has another copy; %s", host, differences.Hint(atlas.UnknownVolumeReference(host, atlas.VolumeID(d.volume))))
}

// observe copies what the volume's host reports to the status.
func (d *decision) observe(own *metalv1.Volume) {
	s := &d.status
	s.ID = own.ID
	s.SizeMiB = own.SizeMiB
	d.observePool(own)
	// Each change costs a write to the store, so ignore small ones.
	change := own.UsedMiB - s.UsedMiB
	if max(change, -change) > s.UsedMiB/20 {
		s.UsedMiB = own.UsedMiB
	}
	d.noteStrays(d.hostsWith(metalv1.VolumeReady, metalv1.VolumeExported))

	holder := d.holders[s.Host]
	s.VirtualMachine = own.VirtualMachineID
	if holder != nil {
		s.VirtualMachine = holder.Name
	}
	arriving := own.State == metalv1.VolumeMigrating // it was attached on the source
	switch {
	case own.State == metalv1.VolumeExported || own.State == metalv1.VolumeCopying:
		s.State = atlasv1.VolumeMoving
	case own.VirtualMachineID == "":
		s.State = atlasv1.VolumeDetached
	case holder != nil && (holder.Deleting() || !slices.Contains(atlas.VolumeNames(&holder.Spec), d.volume.Name)):
		s.State = atlasv1.VolumeDetaching
	case own.AttachedMiB == 0 && !arriving:
		s.State = atlasv1.VolumeAttaching
	default:
		s.State = atlasv1.VolumeAttached
	}
}

// missing handles a volume of which its host, if it has one, has no usable copy.
func (d *decision) missing() step {
	s := &d.status
	removed := s.Host != "" && d.hosts[s.Host] == nil
	locked := d.hostsWith(metalv1.VolumeMigrating)
	complete := d.hostsWith(metalv1.VolumeReady, metalv1.VolumeExported, metalv1.VolumeReceived)
	mayHaveData := s.ID != "" || s.State == atlasv1.VolumeLost || removed || len(complete)+len(d.leftovers()) > 0
	keyHolders := slices.DeleteFunc(d.leftovers(), func(host string) bool { return !d.hasRemainsOfMove(host) })
	switch {
	case d.volume.Deleting() && d.has(s.Host, metalv1.VolumeDeleting):
		return d.deleting()
	case d.volume.Deleting() && len(keyHolders) > 0 && !isProtected(d.volume): // the erasure would wait for them
		return waiting(reasonDeleting, "waiting for host %s to delete its copy", keyHolders[0]).send(doDelete, keyHolders[0])
	case d.volume.Deleting():
		return waiting(reasonDeleting, "the volume is deleted; waiting for its other finalizers").send(doFinalize, "")
	case s.State == atlasv1.VolumeLost:
		// It stays Lost whatever other hosts have, so that only the operator can choose one of their copies.
	case len(locked) > 0:
		d.noteStrays(nil)
		s.State = atlasv1.VolumeUnknown
		return waiting(reasonHostError, "a migration has locked the only copy, on host %s; see the volume's VM", locked[0])
	case !mayHaveData:
		return d.allocate()
	case d.doubt != "":
		s.State = atlasv1.VolumeUnknown
		return waiting(reasonHostUnreachable, "host %s does not have the volume, and %s", s.Host, d.doubt)
	}
	s.State = atlasv1.VolumeLost
	s.VirtualMachine = ""
	d.noteStrays(complete)
	switch {
	case len(s.StrayCopies) > 0:
		return stalled(reasonLost, "the volume is not where the database has it, but %s", d.strayHint())
	case removed && d.pools[s.StoragePool].Shared && s.ID != "":
		return d.reassure(waiting(reasonLost, "host %s was removed; another host takes the volume over once no VM of that host uses it", s.Host))
	case removed:
		return stalled(reasonLost, "host %s was removed; join it again to recover the volume, or delete the volume", s.Host)
	}
	next := stalled(reasonLost, "no host has the volume any more; join the host that has it, or delete the volume")
	if d.pools[s.StoragePool].Shared {
		next.message += ", which erases any data that is still in storage pool " + s.StoragePool
	}
	return next
}

// settled returns the step of a volume that needs nothing from its host.
func (d *decision) settled() step {
	if atlas.AwaitsRestore(&d.volume.Metadata) {
		return notRestored(d.volume)
	}
	if pool := d.pools[d.status.StoragePool]; pool.Outage || pool.Missing {
		return waiting(reasonPoolNotReady, "%s", pool.Unready)
	}
	return step{ready: true}
}

func (d *decision) deleting() step {
	return waiting(reasonDeleting, "waiting for host %s to delete the volume", d.status.Host)
}

// allocate creates a volume that has never existed, once a VM needs it.
func (d *decision) allocate() step {
	s := &d.status
	chosen := s.Host
	s.Host = ""
	s.State = atlasv1.VolumeUnallocated
	if s.StoragePool != d.volume.Spec.StoragePool && s.FormerStoragePool == "" {
		d.leave(s.StoragePool) // an earlier attempt may have left a namespace
		s.StoragePool = ""
	}
	if s.FormerStoragePool != "" && d.doubt == "" {
		return d.awaitErasure()
	}
	if d.user == nil {
		return d.settled()
	}
	if d.doubt != "" {
		return waiting(reasonHostUnreachable, "if the database was restored, the volume may already have data: %s; a new volume does not wait for this", d.doubt)
	}
	if d.namesake.Name != "" {
		return stalled(reasonDiffers, "host %s has an unknown volume of the same name, so no empty one is created; %s", d.namesake.Parent, differences.Hint(d.namesake))
	}
	blocked := d.checkUserHost()
	if blocked.reason != "" {
		return blocked
	}
	pool := d.wantedPool()
	if pool.Unready != "" {
		return waiting(reasonPoolNotReady, "%s", pool.Unready)
	}
	s.Host = d.user.Status.Host
	s.StoragePool = d.volume.Spec.StoragePool
	next := waiting(reasonAttaching, "creating the volume on host %s", s.Host)
	if s.Host != chosen {
		return next
	}
	next.pool = pool.OnHosts()
	return next.send(doCreate, s.Host)
}

// candidate returns the entry of a host that exists.
func (f *facts) candidate(host string) *placement.Host {
	return &f.candidates[slices.IndexFunc(f.candidates, func(h placement.Host) bool { return h.Name == host })]
}

// checkUserHost returns why the volume cannot be brought to the host of its user, or the zero step.
func (d *decision) checkUserHost() step {
	host := d.user.Status.Host
	switch obstacle := d.need.Obstacle(d.candidate(host)); {
	case !atlas.HostResponds(d.hosts[host]):
		return unreachable(host)
	case d.user.Status.Migration != "":
		return waiting(reasonAttaching, "waiting for migration %s to end", d.user.Status.Migration)
	case d.hold != "":
		return waiting(reasonAttaching, "VM %s: %s", d.user.Name, d.hold)
	case d.wantedPool().Unusable() != "":
		return waiting(reasonPoolNotReady, "%s", d.wantedPool().Unusable())
	case obstacle != "":
		return cannotStore(host, obstacle)
	}
	return step{}
}

// converge handles a volume that its host has.
func (d *decision) converge(own *metalv1.Volume) step {
	s := &d.status
	detached := s.State == atlasv1.VolumeDetached
	switch {
	case d.volume.Deleting() && isProtected(d.volume): // the database had lost the protection
		return protectedDeletion()
	case own.State == metalv1.VolumeCopying:
		return d.followCopy(own)
	case detached && d.volume.Deleting():
		hosts := append(d.leftovers(), s.Host)
		return d.deleting().send(doDelete, hosts[0])
	case own.Error != nil:
		return stalled(reasonDamaged, "host %s: %s; repair it there, or detach and delete the volume", s.Host, own.Error.Message)
	case s.State == atlasv1.VolumeDetaching || d.volume.Deleting():
		return waiting(reasonDetaching, "waiting for VM %s to release the volume%s", s.VirtualMachine, troubleOf(d.holders[s.Host]))
	case detached && d.contested():
		return stalled(reasonDiffers, "the volume is not attached or moved, because %s", d.strayHint())
	case detached && changesPool(&atlas.Volume{Spec: d.volume.Spec, Status: *s}):
		return d.changePool(own)
	case detached && d.user != nil && d.user.Status.Host != s.Host:
		return d.moveToUser()
	case detached && d.user != nil:
		s.State = atlasv1.VolumeAttaching
	case detached && d.draining:
		return d.evacuate()
	}
	switch {
	case d.volume.Spec.SizeMiB > own.SizeMiB:
		return d.grow(own)
	case s.State == atlasv1.VolumeAttaching:
		return waiting(reasonAttaching, "waiting for the VM on host %s to attach the volume", s.Host)
	case !detached && own.State == metalv1.VolumeReady && own.AttachedMiB < own.SizeMiB:
		return d.growing()
	case detached && s.FormerStoragePool != "":
		return d.awaitErasure()
	}
	return d.settled()
}

// troubleOf returns the end of a message with what keeps vm, which may be nil, from applying its spec.
func troubleOf(vm *atlas.VM) string {
	if vm == nil {
		return ""
	}
	ready := atlas.ReadyCondition(vm.Status.Readiness)
	if ready.Reason != reasonHostError && ready.Reason != reasonDiffers {
		return ""
	}
	return ": " + ready.Message
}

func (d *decision) growing() step {
	return waiting(reasonGrowing, "waiting for host %s to apply the new size%s", d.status.Host, troubleOf(d.holders[d.status.Host]))
}

func (d *decision) grow(own *metalv1.Volume) step {
	host := d.status.Host
	switch holder := d.holders[host]; {
	case own.State == metalv1.VolumeMigrating || (holder != nil && holder.Status.Migration != ""):
		return waiting(reasonGrowing, "the volume grows once the migration of VM %s has ended", d.status.VirtualMachine)
	case own.StoragePool == "" && d.volume.Spec.SizeMiB-own.SizeMiB > atlas.FreeDiskMiB(d.hosts[host]):
		return growthBlocked(host)
	}
	return d.growing().send(doGrow, host)
}
