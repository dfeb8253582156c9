package vm

import (
	"cmp"
	"net/netip"
	"slices"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/network"
)

const (
	// MinRetryDelay is the initial backoff of a failing action.
	MinRetryDelay = time.Second
	// MaxRetryDelay caps that backoff.
	MaxRetryDelay = 5 * time.Minute
	// backoffReset is how long an action must go without failing for its backoff to reset.
	backoffReset = 10 * time.Minute
	// ShutdownGrace is how long a guest has to shut down before it is killed. It matches the time
	// that a guest gets when its host shuts down.
	ShutdownGrace = 90 * time.Second
	// The power button is pressed repeatedly, because a booting guest ignores it.
	powerButtonInterval = 5 * time.Second
	// diskPollInterval is how often the host's disk is checked while a guest waits for it.
	diskPollInterval = 2 * time.Second
	// storageRetryInterval is how often an action is repeated while a shared storage pool is unavailable.
	storageRetryInterval = 5 * time.Second
	// unmountPollInterval is how often a guest is asked whether it has unmounted a volume.
	unmountPollInterval = 5 * time.Second
	// AddressRetryInterval is how often the host probes for a new public address that it could not claim.
	AddressRetryInterval = 10 * time.Second
)

// Observation is the state of a VM on the host. The fields after Disk come from the controller's
// memory and are zero after the daemon restarts.
type Observation struct {
	Instance Instance
	// Volumes has the volumes of the process by LUN. It is nil if they were not queried.
	Volumes map[int]PluggedVolume
	// SharedDisksOpen is set if this host may still write to one of the VM's shared disks.
	SharedDisksOpen bool
	// Disk is nil if the VM has no disk.
	Disk *Disk
	// Image is nil until the image has been resolved.
	Image *image.Files
	// ImagePinned is set once the controller has tried to pin the image, even if that failed.
	ImagePinned bool
	// CDsLoaded is set once the host has the desired discs, and so does the process if there is one.
	CDsLoaded bool
	// Link is nil until the desired network has been configured.
	Link *network.Link
	// LinkStale is set when the network is due for its periodic check.
	LinkStale bool
	// AddressFault is why Link still has the former public address, which may be none, instead of the desired one.
	AddressFault error
	// DiskFault is why the host's disk cannot take the writes of a Stuck guest, if that is known. Its text
	// is safe to show to clients.
	DiskFault error
	// SeedDigest is the digest of the guest data last written to the seed.
	SeedDigest string
	// InstalledKeys is the latest generation of SSH keys that the guest has confirmed, or zero.
	InstalledKeys int64
	// KeysRetryAt is the earliest time for another attempt to install the current SSH keys.
	KeysRetryAt time.Time
	// ShutdownRequestedAt is the time of the last attempt to shut the guest down gracefully.
	ShutdownRequestedAt time.Time
	// LastAction is the action that just succeeded, if any.
	LastAction Action
}

// Step is the result of [Decide]. The caller must store Status before it performs Action.
type Step struct {
	Status Status
	Action Action
	// After, if nonzero, is how long to wait before deciding again. It is set only with DoNothing.
	After time.Duration
	// ShutdownTimedOut is set with a DoKill that ends a guest that did not shut down in time.
	ShutdownTimedOut bool
}

// decision holds the inputs of a decision and the status being computed.
type decision struct {
	record *Record
	spec   Desired
	status Status
	obs    Observation
	now    time.Time
}

// Decide returns the next step toward the desired state. It is a pure function.
func Decide(r *Record, obs Observation, now time.Time) Step {
	d := &decision{record: r, spec: r.Spec, status: r.Status, obs: obs, now: now.UTC()}
	step := d.decide()
	if after, ok := d.backoff(step.Action); ok {
		return d.wait(after)
	}
	return step
}

func (d *decision) decide() Step {
	if d.record.Deleting() {
		return d.tearDown()
	}
	if d.spec.Hold() == HoldIdle {
		return d.wait(0)
	}
	d.observeDevices()
	d.observe()
	d.observeVolumes()
	switch d.obs.Instance.State {
	case Absent:
		return d.absent()
	case Halted:
		return d.halted()
	default:
		return d.alive()
	}
}

func (d *decision) do(a Action) Step              { return Step{Status: d.status, Action: a} }
func (d *decision) wait(after time.Duration) Step { return Step{Status: d.status, After: after} }

func (d *decision) enter(p metalv1.Phase, a Action) Step {
	d.status.Phase = p
	return d.do(a)
}

func (d *decision) diskBytes() int64 { return d.spec.DiskMiB << 20 }

func (d *decision) restarting() bool {
	return d.obs.Instance.RestartGeneration < d.spec.RestartGeneration
}
func (d *decision) until(t time.Time) time.Duration { return max(t.Sub(d.now), time.Millisecond) }

// diskTooSmall reports whether to grow the disk. A disk that is being handed over keeps its size.
func (d *decision) diskTooSmall() bool {
	hold := d.spec.Hold()
	return d.obs.Disk != nil && d.obs.Disk.Bytes < d.diskBytes() && (hold == HoldNone || hold == HoldPaused)
}

// guestDigest returns the digest of the data that the guest should have.
func (d *decision) guestDigest() string {
	r := *d.record
	r.Status = d.status
	return GuestDataOf(&r, 0).Digest()
}

// wantsProcess reports whether the VM should have a process.
func (d *decision) wantsProcess() bool {
	return d.spec.Power != metalv1.PowerStopped && !d.status.poweredOff(d.spec) && !d.spec.Hold().Stops()
}

// awaitsKeys reports whether a running guest has yet to confirm its SSH keys.
func (d *decision) awaitsKeys() bool {
	return d.obs.Instance.State == Running && d.status.Checkpoint.InstalledKeys < d.spec.SSHKeysGeneration
}

// backoff returns the remaining delay if the action is backing off after a failure.
func (d *decision) backoff(a Action) (time.Duration, bool) {
	f, failed := d.status.Checkpoint.Failures[a]
	if !failed || f.Generation != d.record.Metadata.Generation || !d.inFuture(f.RetryAt, MaxRetryDelay) {
		return 0, false
	}
	return d.until(f.RetryAt), true
}

// inFuture reports whether t is in the future, but by no more than limit. A time beyond that means that
// the clock was set back, so it counts as expired.
func (d *decision) inFuture(t time.Time, limit time.Duration) bool {
	return d.now.Before(t) && t.Sub(d.now) <= limit
}

// observe updates the status from the observation.
func (d *decision) observe() {
	cp := &d.status.Checkpoint
	instance := d.obs.Instance
	if d.obs.Disk != nil {
		cp.HasDisk = true
		d.status.DiskUsedMiB = dampen(d.status.DiskUsedMiB, d.obs.Disk.UsedBytes>>20)
	}
	if instance.State == Absent {
		cp.BootAddresses = nil
		cp.Frozen = false
		cp.HadAgent = false
	} else if d.spec.Hold() == HoldIncoming {
		cp.BootAddresses = d.spec.Lock.Process.BootAddresses
	} else if cp.BootAddresses == nil && cp.Network != nil {
		cp.BootAddresses = cp.Network.Addresses
	}
	if d.obs.LastAction == DoDetach {
		cp.forgetNetwork()
	} else if d.obs.Link != nil {
		guest := d.obs.Link.Guest
		cp.Network = &guest
		cp.NetworkDigest = d.networkDigest()
	}
	applied := d.obs.Link != nil && d.obs.AddressFault == nil
	if applied {
		cp.PublicIPv4 = d.spec.Network.PublicIPv4
	}
	detached := instance.State == Absent && !cp.Attached
	if applied || detached {
		cp.NetworkGeneration = d.spec.Generation
	}
	d.status.Addresses = d.addresses()
	if d.obs.SeedDigest != "" {
		cp.SeedDigest = d.obs.SeedDigest
	}
	cp.InstalledKeys = max(cp.InstalledKeys, d.obs.InstalledKeys)
	if instance.State == Absent {
		d.status.StartedAt = nil
		d.status.RestartRequired = false
		return
	}
	compute := instance.Compute
	cp.Process = &compute
	cp.Admitted = true
	cp.HasRun = true
	d.status.RestartGeneration = instance.RestartGeneration
	addressesChanged := cp.Network != nil && !slices.Equal(cp.Network.Addresses, cp.BootAddresses)
	d.status.RestartRequired = d.hardwarePending() || addressesChanged
	started := instance.StartedAt.UTC().Truncate(time.Second)
	if d.status.StartedAt == nil || started.Sub(*d.status.StartedAt).Abs() > 2*time.Second {
		d.status.StartedAt = &started
	}
	switch instance.State {
	case Running:
		d.status.State = metalv1.StateRunning
		cp.PoweredOff = nil
	case Paused, Incoming:
		d.status.State = metalv1.StatePaused
	case Stuck:
		d.status.State = metalv1.StateFailed
		if d.spec.Power == metalv1.PowerPaused {
			d.status.State = metalv1.StatePaused
		}
	case Halted:
		d.status.State = metalv1.StateStopped
	}
}

// dampen returns old unless the measurement has changed enough to justify a store write.
func dampen(old, measured int64) int64 {
	smallChange := max(measured-old, old-measured) < max(16, old/16)
	firstUse := old <= 0 && measured != 0
	if smallChange && !firstUse {
		return old
	}
	return measured
}

// addresses returns the VM's addresses, or an empty list if it has no routed network.
func (d *decision) addresses() []string {
	all := []string{}
	if d.status.Checkpoint.Network == nil || d.devices().RoutedNIC == metalv1.NICNone {
		return all
	}
	add := func(a netip.Addr) {
		if a.IsValid() && !slices.Contains(all, a.String()) {
			all = append(all, a.String())
		}
	}
	add(d.status.Checkpoint.PublicIPv4)
	for _, p := range d.status.Checkpoint.Network.Addresses {
		add(p.Addr())
	}
	return all
}

// absent decides for a VM without a process.
func (d *decision) absent() Step {
	d.recordExit()
	if d.obs.SharedDisksOpen {
		return d.do(DoCloseDisks)
	}
	if d.spec.Recovering {
		return d.enter(metalv1.PhaseDisk, DoRecover)
	}
	if d.spec.Restoring() {
		return d.enter(metalv1.PhaseDisk, DoRestore)
	}
	if len(d.spec.UnwantedVolumes()) > 0 {
		return d.do(DoDetachVolumes)
	}
	if !d.status.Checkpoint.Admitted {
		return d.do(DoAdmit)
	}
	if step, ready := d.ensureDisk(); !ready {
		return step
	}
	if !d.wantsProcess() || d.spec.Hold().leaving() {
		switch {
		case d.status.Checkpoint.Attached:
			return d.do(DoDetach)
		case !d.obs.ImagePinned:
			return d.do(DoPinImage)
		}
		d.status.State = metalv1.StateStopped
		d.status.RestartGeneration = d.spec.RestartGeneration
		return d.settled()
	}
	if d.obs.Image == nil {
		return d.enter(metalv1.PhaseImage, DoFetchImage)
	}
	if d.needsCDs() {
		return d.enter(metalv1.PhaseImage, DoLoadCDs)
	}
	if d.obs.Link == nil || d.obs.LinkStale {
		d.status.Checkpoint.Attached = true
		return d.enter(metalv1.PhaseNetwork, DoAttach)
	}
	d.status.Checkpoint.LaunchedRestart = d.spec.NextProcess().RestartGeneration
	return d.enter(metalv1.PhaseLaunch, DoLaunch)
}

// recordExit updates the status after an expected or unexpected process exit.
func (d *decision) recordExit() {
	cp := &d.status.Checkpoint
	switch {
	case cp.StopDeadline != nil:
		d.status.State = metalv1.StateStopped
	case cp.Process != nil && d.wantsProcess() && !d.obs.Instance.StoppedByHost:
		d.status.State = metalv1.StateFailed
		d.status.Phase = metalv1.PhaseLaunch
		d.fail(DoLaunch, metalv1.Fault{Code: metalv1.CodeInternal, Message: "the virtual machine process exited unexpectedly and will be restarted"}, 0)
	case cp.Process != nil:
		d.status.State = metalv1.StateStopped
	case d.status.State == metalv1.StateUnknown && cp.HasDisk:
		d.status.State = metalv1.StateStopped
	case d.status.State == metalv1.StateUnknown:
		d.status.State = metalv1.StateCreated
	}
	cp.StopDeadline = nil
	cp.StopSuspended = false
	cp.Process = nil
}

// ensureDisk reports whether the disk of a VM without a process is ready. If not, it returns the
// step to take.
func (d *decision) ensureDisk() (step Step, ready bool) {
	cp := &d.status.Checkpoint
	switch {
	case d.obs.Disk == nil && cp.HasDisk:
		d.status.State = metalv1.StateFailed
		d.status.Error = &metalv1.Fault{Code: metalv1.CodeInternal, Message: "the virtual machine's disk is missing on this host"}
		return d.wait(0), false
	case d.obs.Disk == nil && d.obs.Image == nil:
		return d.enter(metalv1.PhaseImage, DoFetchImage), false
	case d.obs.Disk == nil:
		return d.enter(metalv1.PhaseDisk, DoCreateDisk), false
	case d.diskTooSmall():
		if _, failed := d.backoff(DoGrowDisk); !failed || !d.wantsProcess() {
			return d.enter(metalv1.PhaseDisk, DoGrowDisk), false
		}
		// Boot with the smaller disk rather than not at all.
	}
	return Step{}, true
}

// halted decides for a guest that has powered off, on request or on its own.
func (d *decision) halted() Step {
	cp := &d.status.Checkpoint
	if cp.StopDeadline == nil && d.wantsProcess() && !d.restarting() && !d.spec.Restoring() {
		mark := d.spec.powerMark()
		cp.PoweredOff = &mark
	}
	if cp.StopDeadline == nil {
		now := d.now
		cp.StopDeadline = &now
	}
	return d.do(DoKill)
}

// alive decides for a guest that is running, paused or stuck.
func (d *decision) alive() Step {
	cp := &d.status.Checkpoint
	if d.mustKill() {
		cp.StopDeadline = cmp.Or(cp.StopDeadline, new(d.now))
		return d.do(DoKill)
	}
	if hold := d.spec.Hold(); hold.arriving() || hold.leaving() {
		return d.held()
	}
	// Thaw first, because a frozen guest cannot shut down. While a failed thaw is backing off, continue
	// with the other changes.
	frozen := cp.Frozen && d.obs.Instance.State == Running
	if _, failed := d.backoff(DoThaw); frozen && !failed {
		return d.do(DoThaw)
	}
	if cp.StopDeadline == nil && (!d.wantsProcess() || d.restarting()) {
		deadline := d.now.Add(ShutdownGrace)
		cp.StopDeadline = &deadline
	}
	if cp.StopDeadline != nil {
		return d.stopOrAwaitDisk()
	}
	if d.obs.Instance.State == Stuck && d.spec.Power == metalv1.PowerRunning {
		return d.resumeAfterIOError()
	}
	volumeAction, volumeActionDue := d.volumeAction()
	_, cdsFailed := d.backoff(DoLoadCDs)
	growPhase, grow := d.growAction()
	_, growFailed := d.backoff(grow)
	switch {
	case cp.NetworkDigest == standbyDigest:
		// A migrated guest must not send before its addresses are routed, or its connections break.
		return d.do(DoAttach)
	case d.spec.Power == metalv1.PowerPaused && d.obs.Instance.State == Running:
		return d.do(DoPause)
	case d.spec.Power == metalv1.PowerRunning && d.obs.Instance.State == Paused:
		if d.obs.Instance.DiskLimits != d.spec.DiskLimits {
			return d.do(DoLimitDisk) // an interrupted launch must not run without its limits
		}
		return d.do(DoResume)
	case cp.NetworkDigest != d.networkDigest():
		cp.Attached = true
		return d.enter(metalv1.PhaseNetwork, DoAttach)
	case d.obs.Link == nil || d.obs.LinkStale:
		return d.do(DoAttach) // periodic check, so the phase does not change
	case cp.SeedDigest != d.guestDigest():
		return d.enter(metalv1.PhaseGuest, DoUpdateGuest)
	case d.awaitsKeys() && !d.inFuture(d.obs.KeysRetryAt, MaxRetryDelay):
		return d.do(DoInstallKeys)
	case !d.obs.ImagePinned:
		return d.do(DoPinImage)
	case d.obs.Instance.DiskLimits != d.spec.DiskLimits:
		return d.enter(metalv1.PhaseDisk, DoLimitDisk)
	case frozen:
		return d.do(DoThaw)
	case volumeActionDue:
		return d.enter(metalv1.PhaseDisk, volumeAction)
	case d.diskTooSmall() && !growFailed:
		return d.enter(growPhase, grow)
	case d.needsCDs() && !cdsFailed:
		return d.enter(metalv1.PhaseImage, DoLoadCDs)
	case d.obs.AddressFault != nil:
		d.status.Phase = metalv1.PhaseNetwork
		d.status.Error = new(faultOf(DoAttach, d.obs.AddressFault))
		return d.wait(AddressRetryInterval)
	// Actions that are backing off come last, so that they block no other change.
	case d.diskTooSmall():
		return d.enter(growPhase, grow)
	case volumeAction != DoNothing:
		return d.enter(metalv1.PhaseDisk, volumeAction)
	case d.needsCDs():
		return d.enter(metalv1.PhaseImage, DoLoadCDs)
	}
	return d.settled()
}

// growAction returns the next action toward growing the disk of a process, and its phase.
func (d *decision) growAction() (metalv1.Phase, Action) {
	if d.obs.Image == nil {
		return metalv1.PhaseImage, DoFetchImage
	}
	return metalv1.PhaseDisk, DoGrowLiveDisk
}

// stopOrAwaitDisk is like stop, but a migration must not cost a guest the writes that the host's disk
// refuses. Such a guest gets a new grace period once it can write, or once the user stops or restarts it.
func (d *decision) stopOrAwaitDisk() Step {
	cp := &d.status.Checkpoint
	forMigration := d.spec.Hold() == HoldStopped || cp.StopSuspended
	requested := d.spec.Power == metalv1.PowerStopped || d.restarting()
	if d.obs.DiskFault != nil && forMigration && !requested {
		cp.StopSuspended = true
		return d.resumeAfterIOError()
	}
	if cp.StopSuspended {
		cp.StopSuspended = false
		cp.StopDeadline = new(d.now.Add(ShutdownGrace))
		d.status.Error = nil
	}
	return d.stop()
}

// stop shuts the guest down gracefully, and kills it at the deadline.
func (d *decision) stop() Step {
	deadline := *d.status.Checkpoint.StopDeadline
	if !d.inFuture(deadline, ShutdownGrace) {
		return Step{Status: d.status, Action: DoKill, ShutdownTimedOut: true}
	}
	if nextPress := d.obs.ShutdownRequestedAt.Add(powerButtonInterval); d.inFuture(nextPress, powerButtonInterval) {
		return d.wait(min(d.until(nextPress), d.until(deadline)))
	}
	if d.obs.Instance.State != Running {
		return d.do(DoResume) // a paused guest cannot handle the power button
	}
	return d.do(DoPowerButton)
}

// resumeAfterIOError resumes a guest that QEMU paused on a disk write error: as soon as the fault of
// the host's disk has ended or, if the cause is unknown, with backoff.
func (d *decision) resumeAfterIOError() Step {
	if d.obs.DiskFault != nil {
		d.status.Error = &metalv1.Fault{Code: metalv1.CodeUnavailable, Message: "the guest is paused until it can write again: " + d.obs.DiskFault.Error()}
		return d.wait(diskPollInterval)
	}
	if d.record.Status.State != metalv1.StateFailed || d.obs.LastAction == DoResume {
		d.fail(DoResume, metalv1.Fault{Code: metalv1.CodeInternal, Message: "the guest is paused on a disk write error and will resume when the disk is writable"}, 0)
	}
	return d.do(DoResume)
}

// settled marks the VM ready. Two things keep the observed generation from advancing: a change of
// hardware that awaits a restart, and SSH keys that the guest has not confirmed. The keys do not
// count if the VM is stopped and is meant to stay stopped.
func (d *decision) settled() Step {
	d.status.Phase = metalv1.PhaseReady
	d.status.Error = nil
	d.status.Checkpoint.HoldApplied = d.spec.Lock != nil
	d.status.Checkpoint.ReclaimedAddress = netip.Addr{}
	instance := d.obs.Instance
	staysStopped := instance.State == Absent && d.spec.Power == metalv1.PowerStopped
	keysApplied := !d.status.KeysPending(d.spec) || staysStopped
	if !d.hardwarePending() && keysApplied {
		d.status.Generation = d.spec.Generation
	}
	if d.awaitsKeys() {
		return d.wait(d.until(d.obs.KeysRetryAt))
	}
	return d.wait(0)
}

// tearDown removes the process, the network and the disk, in that order, recording each phase.
func (d *decision) tearDown() Step {
	cp := &d.status.Checkpoint
	inTeardown := slices.Contains([]metalv1.Phase{metalv1.PhaseTeardownRuntime, metalv1.PhaseTeardownNetwork, metalv1.PhaseTeardownDisk}, d.status.Phase)
	if !inTeardown {
		cp.Failures = nil
		d.status.Error = nil
	}
	phase := d.status.Phase
	hasGuest := d.obs.Instance.State != Absent && d.obs.Instance.State != Halted
	switch {
	case hasGuest && len(d.spec.Attachments) > 0 && d.spec.Lock == nil && !d.spec.Discarded:
		// The volumes outlive the VM, so the guest gets to flush them.
		d.status.Phase = metalv1.PhaseTeardownRuntime
		cp.StopDeadline = cmp.Or(cp.StopDeadline, new(d.now.Add(ShutdownGrace)))
		return d.stop()
	case !inTeardown || d.obs.Instance.State != Absent:
		return d.enter(metalv1.PhaseTeardownRuntime, DoRemoveRuntime)
	case phase == metalv1.PhaseTeardownRuntime && d.obs.LastAction != DoRemoveRuntime:
		return d.do(DoRemoveRuntime)
	case phase == metalv1.PhaseTeardownRuntime:
		d.status.State = metalv1.StateStopped
		d.status.StartedAt = nil
		d.status.RestartRequired = false
		cp.Process = nil
		cp.StopDeadline = nil
		return d.enter(metalv1.PhaseTeardownNetwork, DoRemoveNetwork)
	case phase == metalv1.PhaseTeardownNetwork && d.obs.LastAction != DoRemoveNetwork:
		return d.do(DoRemoveNetwork)
	case phase == metalv1.PhaseTeardownNetwork:
		cp.forgetNetwork()
		d.status.Addresses = []string{}
		return d.enter(metalv1.PhaseTeardownDisk, DoRemoveDisk)
	case d.obs.LastAction != DoRemoveDisk:
		return d.do(DoRemoveDisk)
	}
	return d.do(DoRemoveRecord)
}
