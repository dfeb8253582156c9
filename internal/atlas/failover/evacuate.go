package failover

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/placement"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// disk locates a boot disk or a volume in a shared pool.
type disk struct{ pool, namespace string }

// candidate is a VM that the host has, and that is to fail over.
type candidate struct {
	vm *atlas.VM
	// disks has the boot disk first.
	disks     []disk
	volumeIDs []string
	// obstacle is why the VM stays where it is, or "".
	obstacle string
	// unusableRecord is set if the obstacle is a missing or damaged record.
	unusableRecord bool
	// destination is the host that the plan has chosen.
	destination string
	// incompatible has the hosts that cannot read the VM's record.
	incompatible []string
}

// evacuation is one attempt to move the VMs of a host that does not answer.
type evacuation struct {
	*run
	candidates []*candidate
	// inUse has a disk of each VM that should be running on the host, with or without failover. It omits the pools
	// that are not ready, which cannot say whether the host is alive.
	inUse []disk
	// unreadyPool describes a pool that has kept a VM out of inUse, or is "".
	unreadyPool string
	// settledAt is when the pools and destinations of the candidates have all been up for settleTime.
	settledAt time.Time
	// addresses has the host's addresses by pool.
	addresses map[string][]netip.Addr
}

// evacuate moves what it can off a host that does not answer.
func (r *run) evacuate(ctx context.Context) (reconcile.Result, error) {
	movesErr := r.recordBootDiskMoves(ctx) // reported last, so that it does not hold up other VMs
	result, err := r.evacuateVMs(ctx)
	if err != nil {
		return result, err
	}
	remain, err := r.rescueVolumes(ctx)
	if remain {
		result.After = cmp.Or(result.After, slowPoll)
	}
	return result, reconcile.Expected(errors.Join(movesErr, err))
}

// inDoubt reports whether the host may be alive. That ends once a VM has moved, or an operator has removed the host.
func (r *run) inDoubt() bool {
	return r.host != nil && (r.fence == nil || len(r.fence.Status.StaleVMs) == 0)
}

func errUnknownAddress(pool string) error {
	return fmt.Errorf("cannot fence the host, because its address in storage pool %s is not known", pool)
}

func (r *run) evacuateVMs(ctx context.Context) (reconcile.Result, error) {
	var idle reconcile.Result
	if r.fence != nil {
		var migrating bool
		err := r.cfg.Store.Update(ctx, func(tx store.Tx) (err error) {
			migrating, err = r.markAbandoned(tx)
			return err
		})
		if err != nil {
			return reconcile.Result{}, err
		}
		if r.host == nil && !migrating {
			if resolved, err := r.resolveOrphanedFence(ctx); err != nil || resolved {
				return reconcile.Result{}, err
			}
			idle.After = slowPoll
		}
	}
	e := &evacuation{run: r, settledAt: r.started().Add(settleTime), addresses: map[string][]netip.Addr{}}
	if err := r.cfg.Store.View(ctx, e.gather); err != nil {
		return reconcile.Result{}, err
	}
	if len(e.candidates) == 0 {
		return idle, nil
	}
	failure := e.proceed(ctx)
	if ctx.Err() != nil {
		return reconcile.Result{}, ctx.Err()
	}
	if failure != nil {
		for _, c := range movable(e.candidates) {
			c.obstacle = failure.Error()
		}
	}
	poll := slowPoll
	if r.host != nil && time.Since(atlas.ReadyCondition(r.host.Status.Readiness).LastTransitionTime) < fastPeriod {
		poll = fastPoll
	}
	return reconcile.Result{After: poll}, e.explain(ctx)
}

// gather sets e.candidates, e.inUse and e.settledAt.
func (e *evacuation) gather(view store.Reader) error {
	vms, err := atlas.FindVMs(view, atlas.ByHost, e.name)
	if err != nil {
		return fmt.Errorf("list the VMs of host %s: %w", e.name, err)
	}
	if !slices.ContainsFunc(vms, wantsFailover) {
		return nil
	}
	outcomes, err := Plan(view, e.name)
	if err != nil {
		return err
	}
	for _, vm := range vms {
		if vm.Status.Host != e.name && vm.Status.Migration != "" { // the other end of a migration, which Plan omits
			obstacle, err := obstacleOf(view, vm)
			if err != nil {
				return fmt.Errorf("plan the failover of VM %s: %w", vm.Name, err)
			}
			outcomes = append(outcomes, Outcome{VM: vm, Destination: vm.Status.Host, Obstacle: obstacle})
		}
	}
	for _, o := range outcomes {
		c, err := newCandidate(view, o)
		if err != nil {
			return fmt.Errorf("find the disks of VM %s: %w", o.VM.Name, err)
		}
		if err := e.noteInUse(view, c); err != nil {
			return err
		}
		awaitsMigration := o.VM.Status.Migration != "" && e.isStale(o.VM)
		if !wantsFailover(o.VM) || awaitsMigration {
			continue
		}
		e.candidates = append(e.candidates, c)
		if err := e.noteUptime(view, o); err != nil {
			return fmt.Errorf("get the destination and storage pool of VM %s: %w", o.VM.Name, err)
		}
	}
	return nil
}

// noteInUse adds a disk of c to e.inUse, if c has one that qualifies.
func (e *evacuation) noteInUse(view store.Reader, c *candidate) error {
	if !shouldRun(c.vm) {
		return nil
	}
	var unready string
	for _, d := range c.disks {
		pool, err := atlas.LookupPool(view, d.pool)
		if err != nil {
			return err
		}
		if pool.Unready == "" {
			e.inUse = append(e.inUse, d)
			return nil
		}
		unready = pool.Unready
	}
	e.unreadyPool = cmp.Or(e.unreadyPool, unready)
	return nil
}

func newCandidate(view store.Reader, o Outcome) (*candidate, error) {
	c := &candidate{vm: o.VM, obstacle: o.Obstacle, destination: o.Destination}
	if o.VM.Status.SharedDisk {
		c.disks = []disk{{o.VM.Spec.StoragePool, metalv1.VMNamespace(atlas.MetalID(&o.VM.Metadata))}}
	}
	volumes, err := atlas.FailoverVolumes(view, o.VM)
	if err != nil {
		return nil, err
	}
	for _, v := range volumes {
		pool, err := atlas.LookupPool(view, v.Status.StoragePool)
		if err != nil {
			return nil, err
		}
		if pool.Shared {
			c.disks = append(c.disks, disk{pool.Name, metalv1.VolumeNamespace(v.Status.ID)})
			c.volumeIDs = append(c.volumeIDs, v.Status.ID)
		}
	}
	return c, nil
}

// noteUptime postpones settledAt for the destination and the pool of a VM that can move.
func (e *evacuation) noteUptime(view store.Reader, o Outcome) error {
	if o.Obstacle != "" {
		return nil
	}
	destination, hostErr := atlas.Lookup(view, atlas.Hosts, o.Destination)
	pool, poolErr := atlas.Lookup(view, atlas.StoragePools, o.VM.Spec.StoragePool)
	if destination == nil || pool == nil {
		return errors.Join(hostErr, poolErr)
	}
	for _, readiness := range []meta.Readiness{destination.Status.Readiness, pool.Status.Readiness} {
		at := atlas.ReadyCondition(readiness).LastTransitionTime.Add(settleTime)
		if at.After(e.settledAt) {
			e.settledAt = at
		}
	}
	return nil
}

func movable(candidates []*candidate) []*candidate {
	return slices.DeleteFunc(slices.Clone(candidates), func(c *candidate) bool { return c.obstacle != "" })
}

// proceed takes all steps that are possible now. Its error applies to every candidate without an obstacle of its own.
func (e *evacuation) proceed(ctx context.Context) error {
	inDoubt := e.inDoubt()
	worthFencing := func() bool {
		return slices.ContainsFunc(movable(e.candidates), func(c *candidate) bool { return !inDoubt || shouldRun(c.vm) })
	}
	switch {
	case !worthFencing():
		return errors.New("a stopped VM moves only once its host is fenced; start it to have that done")
	case inDoubt && time.Now().Before(e.settledAt):
		return errors.New("the server, the storage pool or another host has only just come up; waiting 30 seconds in case this host returns too")
	}
	if inDoubt {
		if err := e.checkSilent(ctx); err != nil {
			return err
		}
		if err := e.checkWitness(ctx); err != nil {
			return err
		}
	}
	if err := e.findAddresses(ctx, disksOf(movable(e.candidates))); err != nil {
		return err
	}
	forEach(ctx, movable(e.candidates), e.checkRecoverable)
	if !worthFencing() {
		return errors.New("the host is not fenced, because no running VM could move")
	}
	if err := e.block(ctx, disksOf(movable(e.candidates))); err != nil {
		return fmt.Errorf("cannot fence the host: %w", err)
	}
	// The first VMs do not wait for the eviction of all others.
	for batch := range slices.Chunk(movable(e.candidates), concurrency) {
		forEach(ctx, batch, e.evict)
		forEach(ctx, movable(batch), e.confirmRecord)
		if err := e.reassign(ctx, movable(batch)); err != nil {
			return err
		}
	}
	return nil
}

func disksOf(candidates []*candidate) (disks []disk) {
	for _, c := range candidates {
		disks = append(disks, c.disks...)
	}
	return disks
}

// forEach calls f concurrently, and makes each error the obstacle of its candidate.
func forEach(ctx context.Context, candidates []*candidate, f func(context.Context, *candidate) error) {
	var group errgroup.Group
	group.SetLimit(concurrency)
	for _, c := range candidates {
		group.Go(func() error {
			if err := f(ctx, c); err != nil {
				c.obstacle = err.Error()
			}
			return nil
		})
	}
	_ = group.Wait() // no function fails
}

// findAddresses adds the host's addresses in the pools of disks to e.addresses.
func (e *evacuation) findAddresses(ctx context.Context, disks []disk) error {
	for _, d := range disks {
		if _, known := e.addresses[d.pool]; known {
			continue
		}
		addresses, err := e.cfg.Storage.Addresses(ctx, d.pool, e.name)
		if err != nil {
			return fmt.Errorf("cannot fence the host: %w", err)
		}
		if e.fence != nil {
			addresses = mergeAddresses(addresses, e.fence.Status.Addresses[d.pool]) // their keys may be gone by now
		}
		e.addresses[d.pool] = addresses
	}
	return nil
}

// mergeAddresses returns the addresses of a and b, sorted and without duplicates.
func mergeAddresses(a, b []netip.Addr) []netip.Addr {
	all := slices.Concat(a, b)
	slices.SortFunc(all, netip.Addr.Compare)
	return slices.Compact(all)
}

// checkSilent returns nil if Ceph has no client on the host for any of the disks in use.
func (e *evacuation) checkSilent(ctx context.Context) error {
	if err := e.findAddresses(ctx, e.inUse); err != nil {
		return err
	}
	check := func(d disk) error {
		watchers, err := e.cfg.Storage.Watchers(ctx, d.pool, d.namespace)
		if err != nil {
			return fmt.Errorf("cannot find out whether the host is alive: %w", err)
		}
		if e.hasAnyAddress(d.pool, watchers) {
			return fmt.Errorf("the storage pool has heard from the host within the last 30 seconds; if that lasts, the host is still running its VMs, "+
				`and only "freehold delete host %s --force" makes them fail over`, e.name)
		}
		return nil
	}
	if len(e.inUse) == 0 {
		return nil
	}
	// If the host is alive, the first disk usually shows it.
	if err := check(e.inUse[0]); err != nil {
		return err
	}
	for batch := range slices.Chunk(e.inUse[1:], concurrency) {
		var group errgroup.Group
		for _, d := range batch {
			group.Go(func() error { return check(d) })
		}
		if err := group.Wait(); err != nil {
			return err
		}
	}
	return nil
}

// checkWitness returns an error if the host may be running VMs in a pool that is not ready, and its silence in the other
// pools proves nothing because it had no disk open there. A host that dies leaves its locks behind.
func (e *evacuation) checkWitness(ctx context.Context) error {
	mayBeEvicted := e.fence != nil
	if e.unreadyPool == "" || mayBeEvicted {
		return nil
	}
	for _, d := range e.inUse {
		holders, err := e.cfg.Storage.LockHolders(ctx, d.pool, d.namespace)
		if err != nil {
			return fmt.Errorf("cannot find out whether the host is alive: %w", err)
		}
		if e.hasAnyAddress(d.pool, holders) {
			return nil
		}
	}
	return fmt.Errorf("cannot find out whether the host is alive: %s", e.unreadyPool)
}

// hasAnyAddress reports whether the host uses a pool from any of the given addresses.
func (e *evacuation) hasAnyAddress(pool string, addresses []netip.Addr) bool {
	return slices.ContainsFunc(addresses, func(a netip.Addr) bool { return slices.Contains(e.addresses[pool], a) })
}

// checkRecoverable returns nil if the host can be fenced off from c, and another host can then recover c.
func (e *evacuation) checkRecoverable(ctx context.Context, c *candidate) error {
	boot, s := c.disks[0], &c.vm.Status
	hasUsedDisks := s.Host == e.name && !atlas.AwaitsRecovery(c.vm)
	if hasUsedDisks && len(e.addresses[boot.pool]) == 0 {
		return errUnknownAddress(boot.pool)
	}
	return e.checkRecord(ctx, c)
}

var errReturned = errors.New("the host has returned")

// reload reads the host and its fence again. It returns errReturned if the evacuation is no longer called for.
func (e *evacuation) reload(tx store.Tx) error {
	if err := e.load(tx); err != nil {
		return err
	}
	if answers(e.host) || (e.fence != nil && e.fence.Status.Lifting) {
		return errReturned
	}
	return nil
}

// block stores the fence, and has Ceph block the host in the pools of disks.
func (e *evacuation) block(ctx context.Context, disks []disk) error {
	needed := map[string][]netip.Addr{}
	for _, d := range disks {
		needed[d.pool] = e.addresses[d.pool]
	}
	for _, pool := range slices.Sorted(maps.Keys(needed)) {
		if err := e.cfg.Storage.PrepareBlock(ctx, pool, needed[pool]); err != nil {
			return err
		}
	}
	err := e.cfg.Store.Update(ctx, func(tx store.Tx) error {
		if err := e.reload(tx); err != nil {
			return err
		}
		if e.fence != nil {
			addresses := maps.Clone(needed)
			for pool, stored := range e.fence.Status.Addresses {
				addresses[pool] = mergeAddresses(addresses[pool], stored)
			}
			e.fence.Status.Addresses = addresses
			return atlas.Fences.Update(tx, e.fence)
		}
		fence := &atlas.Fence{Name: e.name, Status: atlas.FenceStatus{Addresses: needed}}
		// A host that has never reported has used no disk. The fence is for its removed namesake, which may be another machine.
		isJoining := e.host != nil && len(e.host.Status.Versions) == 0
		if e.host != nil && !isJoining {
			fence.Status.HostUID = e.host.UID
		}
		if err := atlas.Fences.Create(tx, fence); err != nil {
			return fmt.Errorf("store the fence: %w", err)
		}
		if isJoining {
			return errors.Join(atlas.RequireFenceCheck(tx, &e.host.Status), atlas.Hosts.Update(tx, e.host))
		}
		return setFenced(tx, e.name, reasonUnconfirmed, "waiting for Ceph to confirm that it blocks the host; no VM moves before that")
	})
	if err != nil {
		return err
	}
	for _, pool := range slices.Sorted(maps.Keys(needed)) {
		for _, a := range needed[pool] {
			if err := e.cfg.Storage.Block(ctx, pool, a); err != nil {
				return err
			}
		}
	}
	return nil
}

// evict leaves the host no way to write to the disks of c, even after the fence is lifted.
func (e *evacuation) evict(ctx context.Context, c *candidate) error {
	for _, d := range c.disks {
		others, err := e.cfg.Storage.Evict(ctx, d.pool, d.namespace, e.name, e.addresses[d.pool])
		if err != nil {
			return fmt.Errorf("cannot fence the host: %w", err)
		}
		if len(others) > 0 && c.vm.Status.Migration == "" {
			return fmt.Errorf("the machine at %s is using the namespace %s of storage pool %s, and is not fenced", others[0], d.namespace, d.pool)
		}
	}
	return nil
}

// reassign marks the host's copies of the evicted candidates as stale, and gives the VMs to other hosts.
func (e *evacuation) reassign(ctx context.Context, evicted []*candidate) error {
	var moved []*atlas.VM
	err := e.cfg.Store.Update(ctx, func(tx store.Tx) error {
		moved = nil
		if err := e.reload(tx); err != nil || e.fence == nil {
			return cmp.Or(err, errReturned)
		}
		region, err := placement.Load(tx)
		if err != nil {
			return fmt.Errorf("load the hosts: %w", err)
		}
		for _, c := range evicted {
			vm, err := e.reassignVM(tx, region, c)
			if err != nil {
				return fmt.Errorf("reassign VM %s: %w", c.vm.Name, err)
			}
			if vm != nil {
				moved = append(moved, vm)
			}
		}
		if err := atlas.Fences.Update(tx, e.fence); err != nil {
			return fmt.Errorf("store the fence: %w", err)
		}
		return setFenced(tx, e.name, reasonHostLost, fencedMessage)
	})
	if err != nil {
		return err
	}
	for _, vm := range moved {
		e.cfg.Logger.WarnContext(ctx, "fenced a lost host off from a VM", "host", e.name, "vm", vm.Name, "assigned_to", vm.Status.Host)
	}
	return nil
}

const fencedMessage = "Ceph blocks the host; the fence is lifted once the host has returned and discarded its stale VMs"

// reassignVM adds c to e.fence and, unless it is migrating, assigns it to another host. It returns the VM, or nil if the
// next attempt has to consider it again.
func (e *evacuation) reassignVM(tx store.Tx, region *placement.Region, c *candidate) (*atlas.VM, error) {
	vm, err := atlas.Lookup(tx, atlas.VMs, c.vm.Name)
	if vm == nil || vm.UID != c.vm.UID || vm.Generation != c.vm.Generation {
		return nil, err
	}
	current, err := newCandidate(tx, Outcome{VM: vm}) // the move of a volume may have ended
	if err != nil {
		return nil, err
	}
	planned, s := &c.vm.Status, &vm.Status
	_, reserved := atlas.Reserved(vm, e.name)
	sameDisks := slices.Equal(current.disks, c.disks) && slices.Equal(s.Volumes, planned.Volumes) && s.Restore == ""
	samePlacement := reserved && s.Host == planned.Host && s.Migration == planned.Migration
	if !sameDisks || !samePlacement {
		return nil, nil
	}
	// A migration is left to end by itself, now that one of its hosts is fenced.
	if s.Migration == "" {
		if err := markPending(tx, vm); err != nil {
			return nil, err
		}
		destination, err := place(tx, region, vm, placement.Avoid{Incompatible: c.incompatible})
		if _, noFit := errors.AsType[*placement.NoFitError](err); noFit {
			return nil, nil
		}
		if err != nil {
			return nil, err
		}
		atlas.Release(vm, e.name)
		s.Host = destination
		s.State = atlasv1.StateUnknown
		atlas.RemoveCondition(&s.Readiness, atlasv1.ConditionFailedOver)
		atlas.RemoveCondition(&s.Readiness, meta.ConditionStalled)
		atlas.SetCondition(&s.Readiness, meta.ConditionReady, false, atlasv1.ReasonFailingOver, atlas.DescribeRecovery(vm))
		if err := errors.Join(atlas.SaveVM(tx, vm), atlas.HandOverVolumes(tx, vm), e.abandonNewVolumes(tx, vm)); err != nil {
			return nil, err
		}
	}
	fence := &e.fence.Status
	fence.StaleVMs = atlas.Union(fence.StaleVMs, []string{s.ID})
	fence.StaleVolumes = atlas.Union(fence.StaleVolumes, c.volumeIDs)
	return vm, nil
}

// abandonNewVolumes unassigns the volumes that the host was still creating for vm, so that another host creates them.
// They have no data yet.
func (e *evacuation) abandonNewVolumes(tx store.Tx, vm *atlas.VM) error {
	volumes, err := atlas.LookupVolumes(tx, atlas.VolumeNames(&vm.Spec))
	if err != nil {
		return err
	}
	for _, v := range volumes {
		if v.Status.ID != "" || v.Status.Host != e.name {
			continue
		}
		v.Status.Host = ""
		v.Status.State = atlasv1.VolumeUnallocated
		if err := atlas.SaveVolume(tx, v); err != nil {
			return fmt.Errorf("store volume %s: %w", v.Name, err)
		}
		e.fence.Status.StaleVolumes = atlas.Union(e.fence.Status.StaleVolumes, []string{atlas.VolumeID(v)})
	}
	return nil
}

// explain stores the obstacle of each VM that is still assigned to the host.
func (e *evacuation) explain(ctx context.Context) error {
	changed := slices.DeleteFunc(slices.Clone(e.candidates), func(c *candidate) bool {
		stored := cmp.Or(meta.FindCondition(c.vm.Status.Conditions, atlasv1.ConditionFailedOver), &meta.Condition{})
		return c.obstacle == "" || c.obstacle == stored.Message || c.vm.Status.Host != e.name
	})
	if len(changed) == 0 {
		return nil
	}
	err := e.cfg.Store.Update(ctx, func(tx store.Tx) error {
		if err := e.reload(tx); err != nil {
			return err
		}
		for _, c := range changed {
			vm, err := atlas.Lookup(tx, atlas.VMs, c.vm.Name)
			if vm != nil && vm.Status.Host == e.name {
				reason := "Waiting"
				if c.unusableRecord {
					reason = atlasv1.ReasonUnusableRecord
				}
				atlas.SetCondition(&vm.Status.Readiness, atlasv1.ConditionFailedOver, false, reason, c.obstacle)
				err = atlas.VMs.Update(tx, vm)
			}
			if err != nil {
				return fmt.Errorf("record why VM %s stays: %w", c.vm.Name, err)
			}
		}
		return nil
	})
	if errors.Is(err, errReturned) {
		return nil
	}
	return err
}
