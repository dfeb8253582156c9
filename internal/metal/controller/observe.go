package controller

import (
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"slices"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
)

// cache is the in-memory state of a VM. It can be lost at any time and is then rebuilt. The VM's
// lock guards it. See [vm.Observation] for the fields that it feeds.
type cache struct {
	image       *image.Files
	imagePinned bool
	// sharedDiskCreated stands in for Checkpoint.HasDisk until the checkpoint has been stored.
	sharedDiskCreated bool
	pinnedCDs         []metalv1.InsertedCD
	cds               loadedCDs
	// link was configured at linkedAt from the network spec with linkDigest.
	link                *network.Link
	linkDigest          string
	linkedAt            time.Time
	addressFault        error
	shutdownRequestedAt time.Time
	seedDigest          string
	served              guestVersion // the data that the metadata service has
	keys                keyAttempts
	// clockChecked is set if the guest has not paused since it booted or its clock was checked.
	clockChecked bool
}

// keyAttempts counts the attempts to install one generation of SSH keys in one process.
type keyAttempts struct {
	generation int64
	count      int
	retryAt    time.Time
}

type guestVersion struct {
	version int64
	digest  string
}

func (c *Controller) cacheFor(id string) *cache {
	c.mu.Lock()
	defer c.mu.Unlock()
	cached, ok := c.caches[id]
	if !ok {
		cached = &cache{}
		c.caches[id] = cached
	}
	return cached
}

func (c *Controller) dropCache(id string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.caches, id)
	delete(c.unstored, id)
}

// observe collects the input of [vm.Decide]. If the VM has a process and is not being deleted, observe
// also connects it to the console broker and the metadata service.
func (c *Controller) observe(ctx context.Context, r *vm.Record, cached *cache) (obs vm.Observation, err error) {
	if r.Deleting() {
		obs = c.observeDeleted(ctx, r)
		obs.ShutdownRequestedAt = cached.shutdownRequestedAt
		return obs, nil
	}
	if r.Spec.Hold() == vm.HoldIdle {
		return obs, nil // the disk is incomplete
	}
	obs.Instance, err = c.cfg.Hypervisor.Probe(ctx, r.Name)
	if err == nil && obs.Instance.State != vm.Absent && len(r.Spec.Attachments) > 0 {
		obs.Volumes, err = c.cfg.Hypervisor.PluggedVolumes(ctx, r.Name)
	}
	if err != nil {
		if !stopRequested(r) {
			return obs, fmt.Errorf("probe the process: %w", err)
		}
		c.cfg.Logger.WarnContext(ctx, "stopping VM is unresponsive", "vm", r.Name, "error", err)
		obs.Instance = lastKnownInstance(r)
	}
	opened, err := c.cfg.Shared.Opened(r.Spec.Slot)
	if err != nil {
		return obs, err
	}
	obs.SharedDisksOpen = len(opened) > 0
	switch disk, err := c.lookupDisk(ctx, r, obs.Instance, cached); {
	case err == nil:
		obs.Disk = &disk
	case !errors.Is(err, vm.ErrNotFound) && !r.Spec.Restoring(): // a restore replaces a damaged disk
		return obs, fmt.Errorf("look up the disk: %w", err)
	}
	if obs.Instance.State == vm.Stuck {
		obs.DiskFault = c.cfg.DiskFault()
	}
	now := c.cfg.Now()
	obs.Image = cached.image
	obs.ImagePinned = cached.imagePinned && slices.Equal(cached.pinnedCDs, r.Spec.InsertedCDs())
	obs.CDsLoaded = cached.cds == wantedCDs(r, obs.Instance)
	obs.ShutdownRequestedAt = cached.shutdownRequestedAt
	obs.SeedDigest = cached.seedDigest
	if cached.link != nil && cached.linkDigest == vm.NetworkDigest(r) {
		obs.Link = cached.link
		obs.AddressFault = cached.addressFault
		interval := networkCheckInterval(r.Name)
		if obs.AddressFault != nil {
			interval = vm.AddressRetryInterval
		}
		obs.LinkStale = now.Sub(cached.linkedAt) >= interval
	}
	if cached.keys.generation != r.Spec.SSHKeysGeneration {
		cached.keys = keyAttempts{generation: r.Spec.SSHKeysGeneration}
	}
	obs.InstalledKeys = c.cfg.Guest.InstalledKeys(r.Name)
	obs.KeysRetryAt = cached.keys.retryAt
	if obs.Instance.State != vm.Absent && !r.Spec.Restoring() { // the former guest must not confirm the keys of the next
		c.attachServices(r, cached)
	}
	c.watchClock(r, obs.Instance.State, cached)
	return obs, nil
}

// watchClock has the guest's clock checked once it runs again after a pause. A migration counts as one
// even if it fails, and so does a restart of the daemon, which may have died before the check.
func (c *Controller) watchClock(r *vm.Record, state vm.InstanceState, cached *cache) {
	switch {
	case state == vm.Absent:
		cached.clockChecked = true // a guest reads the time when it boots
	case state != vm.Running || r.Spec.Hold() != vm.HoldNone:
		cached.clockChecked = false
	case !cached.clockChecked:
		cached.clockChecked = true
		c.cfg.CheckClock(r.Name)
	}
}

// stopRequested reports whether a stop or restart is pending. The controller kills an unresponsive
// process only in that case.
func stopRequested(r *vm.Record) bool {
	return r.Spec.Power == metalv1.PowerStopped || r.Spec.Hold().Stops() || r.Spec.Restoring() || r.Spec.RestartGeneration > lastRestart(r)
}

// lastRestart returns the restart generation of the current process. It also consults the checkpoint,
// because the status does not reflect a process that was launched but has never responded.
func lastRestart(r *vm.Record) int64 {
	return max(r.Status.RestartGeneration, r.Status.Checkpoint.LaunchedRestart)
}

// lastKnownInstance describes an unresponsive process from the stored status.
func lastKnownInstance(r *vm.Record) vm.Instance {
	instance := vm.Instance{State: vm.Stuck, RestartGeneration: lastRestart(r), Compute: r.Spec.Compute}
	if seen := r.Status.Checkpoint.Process; seen != nil {
		instance.Compute = *seen
	}
	if r.Status.StartedAt != nil {
		instance.StartedAt = *r.Status.StartedAt
	}
	return instance
}

// observeDeleted observes a VM during teardown. It never fails, because an unresponsive process or
// a partly deleted disk can still be removed.
func (c *Controller) observeDeleted(ctx context.Context, r *vm.Record) (obs vm.Observation) {
	instance, err := c.cfg.Hypervisor.Probe(ctx, r.Name)
	if err != nil {
		c.cfg.Logger.WarnContext(ctx, "deleted VM is unresponsive", "vm", r.Name, "error", err)
		instance = vm.Instance{State: vm.Stuck}
	}
	obs.Instance = instance
	return obs
}

// networkCheckInterval varies by up to 25% between VMs, to spread their checks over time.
func networkCheckInterval(id string) time.Duration {
	h := fnv.New32a()
	h.Write([]byte(id))
	const maxReduction = maxNetworkCheckInterval / 4
	thousandths := h.Sum32() % 1000
	return maxNetworkCheckInterval - maxReduction*time.Duration(thousandths)/1000
}

// attachServices connects a running VM to the console broker and the metadata service, both of
// which lose their state when the daemon restarts.
func (c *Controller) attachServices(r *vm.Record, cached *cache) {
	c.cfg.Console.Attach(r.Name)
	if r.Status.Checkpoint.Network == nil {
		return
	}
	data := vm.GuestDataOf(r, c.cfg.UIDBase)
	if v := (guestVersion{data.Version, data.Digest()}); v != cached.served {
		c.cfg.Guest.Update(data)
		cached.served = v
	}
}
