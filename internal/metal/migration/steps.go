package migration

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	metalclient "freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/vm"
)

const (
	// Copying while the guest runs ends once a snapshot is this small, or after this many rounds.
	smallSnapshot = 32 << 20
	maxRounds     = 4
	// optionalTimeout bounds a request whose failure does not stop the migration.
	optionalTimeout = 5 * time.Second
)

var errLaunch = errors.New("failed to launch the virtual machine")

var errCannotShutDown = fmt.Errorf("%w: the guest cannot shut down cleanly", vm.ErrConflict)

// step takes the recorded step. Every step but StepLive can be repeated after an interruption.
func (a *attempt) step(ctx context.Context) error {
	switch p := a.record.Status; p.Step {
	case StepLock:
		return a.lock(ctx)
	case StepImage, StepCopy:
		return a.copy(ctx)
	case StepImport:
		return a.importImage(ctx)
	case StepSnapshot:
		return a.snapshot(ctx, a.source.Snapshot)
	case StepStop:
		return a.snapshot(ctx, a.source.Stop)
	case StepInstall:
		return a.install(ctx)
	case StepLaunch:
		return a.launch(ctx)
	case StepLive:
		return a.receiveLive(ctx)
	case StepStart:
		return a.start(ctx)
	case StepRelease:
		// If this fails, the source stays paused until the migration is finished or aborted.
		a.try(ctx, func(ctx context.Context) error {
			_, err := a.source.Stop(ctx, p.received())
			return err
		})
		return a.advance(ctx, StepReady, nil)
	case StepDestroy:
		return a.destroy(ctx)
	case StepHalt:
		if _, err := awaitHold(ctx, a.Store, a.Wait, a.vm, "stop"); err != nil {
			return err
		}
		return a.advance(ctx, StepRestore, nil)
	case StepRestore:
		return a.restore(ctx)
	case StepRemove:
		if err := awaitRemoval(ctx, a.Store, a.Wait, a.vm, a.record.Name); err != nil {
			return err
		}
		return a.advance(ctx, StepUnlock, nil)
	case StepUnlock:
		if err := a.undo(ctx, a.source.Unlock, false); err != nil {
			return err
		}
		return a.advance(ctx, StepRolledBack, nil)
	default:
		return fmt.Errorf("unknown step %q", p.Step)
	}
}

// received returns the sequence of the latest transfer.
func (p Progress) received() int {
	if len(p.Transfers) == 0 {
		return 0
	}
	return p.transfer().Sequence
}

func (p Progress) transfer() *metalv1.Transfer { return &p.Transfers[len(p.Transfers)-1] }

func (p *Progress) beginTransfer(s *metalv1.SourceSnapshot, now time.Time) {
	p.Snapshot = s
	p.ResumeToken = ""
	p.Transfers = append(p.Transfers, metalv1.Transfer{Sequence: s.Sequence, StartedAt: now.UTC(), TotalMiB: mib(s.SizeBytes)})
}

func (p *Progress) endTransfer(now time.Time) {
	t := p.transfer()
	t.TransferredMiB = t.TotalMiB
	t.FinishedAt = new(now.UTC())
	t.Completed = true
}

// mib converts bytes to MiB, rounding up.
func mib(bytes int64) int64 { return (bytes + 1<<20 - 1) >> 20 }

// lock locks the source, and creates the VM's record if this host can run it.
func (a *attempt) lock(ctx context.Context) error {
	source, err := a.source.Lock(ctx, metalv1.SourceLock{Grant: a.record.Spec.Grant})
	if err != nil {
		return err
	}
	export, err := vm.ParseExport(source.VM)
	if err != nil {
		return err
	}
	live := a.record.Status.Live && export.Process != nil
	if live && export.Hardware == nil {
		return conflictf("the source described a running virtual machine without its hardware")
	}
	if !live && export.ShutdownFault != "" {
		return refuseShutdown(export)
	}
	if !live {
		export.Process = nil
	}
	if export.Hardware != nil {
		if !live {
			export.Hardware.Devices = export.Spec.Devices
		}
		if err := a.CheckHardware(ctx, *export.Hardware, live); err != nil {
			return err
		}
	}
	nics := export.Spec.Devices.BridgedNICs
	if live {
		nics = slices.Concat(nics, export.Hardware.Devices.BridgedNICs)
	}
	if err := cutOff(cmp.Or(a.CheckNetwork(export.Spec.Network), a.CheckBridges(nics))); err != nil {
		return err
	}
	if err := a.Images.Check(export.Spec.Image); err != nil {
		return err
	}
	for _, v := range export.Spec.Attachments {
		if a.HasVolume(v.ID) {
			return conflictf("this host already has a copy of volume %s", v.ID)
		}
	}
	if err := a.checkSharedDisks(ctx, export.Spec); err != nil {
		return err
	}
	next := StepSnapshot
	missing := func(spec metalv1.ImageSpec) bool { return len(a.Images.Export(spec)) == 0 }
	if slices.ContainsFunc(export.Spec.Images(), missing) {
		next = StepImage
	}
	total, err := a.Host.Total(ctx)
	if err != nil {
		return fmt.Errorf("get host capacity: %w", err)
	}
	return a.advance(ctx, next, func(tx store.Tx, p *Progress) error {
		p.Live = live
		p.Imported = true
		p.Volumes = export.Spec.LocalVolumes()
		p.SharedBootDisk = export.Spec.StoragePool != ""
		if next == StepImage {
			source.Image.Sequence = 0
			p.beginTransfer(&source.Image, a.Now())
		}
		return vm.Import(tx, total, a.vm, export, *a.record.Spec.Resize, a.record.Name)
	})
}

// checkSharedDisks returns an error unless this host can open the VM's shared disks. It is called while the guest
// still runs on the source.
func (a *attempt) checkSharedDisks(ctx context.Context, spec vm.Desired) error {
	disks := vm.SharedDisks(&vm.Record{Name: a.vm, Spec: spec})
	if len(disks) == 0 {
		return nil
	}
	return a.CheckSharedDisks(ctx, disks)
}

// refuseShutdown explains why the exported VM must not move cold.
func refuseShutdown(export vm.Export) error {
	remedy := "stop the virtual machine first, which loses the data that it has not written"
	if export.Process != nil {
		remedy = "migrate it live, or " + remedy
	}
	return rejectf(errCannotShutDown, "source: the guest cannot shut down cleanly: %s; otherwise %s", export.ShutdownFault, remedy)
}

// cutOff converts a fault of this host's network, if any, into a refusal of the migration.
func cutOff(fault error) error {
	if fault == nil {
		return nil
	}
	return conflictf("the virtual machine would be cut off on this host: %v", fault)
}

// stage reserves space for the disk and everything that is being copied.
func (a *attempt) stage(ctx context.Context) (dir string, r *vm.Record, err error) {
	if r, err = vm.Load(ctx, a.Store, a.vm); err != nil {
		return "", nil, err
	}
	p := a.record.Status
	bytes := r.Spec.LocalDiskMiB()<<20 + p.Bytes
	if p.Step == StepImage {
		// The image moves to the library before the disk arrives, so they never need this space at once.
		bytes = max(bytes, MaxWriteBytes(p.Snapshot.Files))
	}
	dir, err = a.Disks.Stage(ctx, a.vm, bytes)
	return dir, r, err
}

// MaxWriteBytes returns the most that receiving the files can write: the sum of their lengths. The
// snapshot's SizeBytes is not a reliable limit, because a file system can turn a hole into zeros.
func MaxWriteBytes(files []metalv1.SourceFile) (sum int64) {
	const tooLarge = 1 << 56 // more than any host has, but small enough that sums do not overflow
	for _, f := range files {
		length := min(max(f.LengthBytes, 0), tooLarge)
		sum = min(sum+length, tooLarge)
	}
	return sum
}

// beyondVolumes returns files, with the length of each volume's top layer reduced by the space that the volume
// has reserved. Those layers come last, once the guest has stopped.
func (p Progress) beyondVolumes(files []metalv1.SourceFile) []metalv1.SourceFile {
	if p.StoppedAt == nil {
		return files
	}
	files = slices.Clone(files)
	for _, v := range p.Volumes {
		for i, f := range slices.Backward(files) {
			if storage.IsVolumeFile(v.ID, f.Name) {
				files[i].LengthBytes -= v.SizeMiB << 20
				break
			}
		}
	}
	return files
}

// liveTimeoutSeconds returns the limit of the live transfer. The default leaves time to copy the volumes,
// whose top layers are not sent ahead.
func liveTimeoutSeconds(spec metalv1.MigrationSpec, volumes []vm.Attachment) int {
	const slowLinkMiBps = 10
	mibps := min(cmp.Or(spec.ThroughputMiBps, slowLinkMiBps), slowLinkMiBps)
	seconds := int(DefaultLiveTimeout.Seconds())
	for _, v := range volumes {
		seconds += int(v.SizeMiB) / mibps
	}
	return cmp.Or(spec.TimeoutSeconds, min(seconds, maxTimeoutSeconds))
}

func (a *attempt) streamRequest() metalv1.StreamRequest {
	spec := a.record.Spec
	p := a.record.Status
	return metalv1.StreamRequest{
		Sequence: p.received(), ResumeToken: p.ResumeToken, ThroughputMiBps: spec.ThroughputMiBps,
		Live: p.Step == StepLive, TimeoutSeconds: liveTimeoutSeconds(spec.MigrationSpec, p.Volumes),
		Volumes: len(p.Volumes), SharedBootDisk: p.SharedBootDisk,
	}
}

// copy receives the base image or the latest snapshot.
func (a *attempt) copy(ctx context.Context) error {
	dir, r, err := a.stage(ctx)
	if err != nil {
		return err
	}
	p := a.record.Status
	stored := p.transfer().TransferredMiB << 20
	err = a.source.ReceiveFiles(ctx, a.streamRequest(), p.Snapshot.Files, dir, func(token string, bytes int64) error {
		stored += bytes
		return a.advance(ctx, p.Step, func(_ store.Tx, p *Progress) error {
			p.ResumeToken = token
			p.transfer().TransferredMiB = min(stored>>20, p.transfer().TotalMiB)
			return nil
		})
	})
	if err != nil {
		return err
	}
	next := p.afterCopy()
	if next == StepStop {
		if err := cmp.Or(a.recheckNetwork(r), a.checkSharedDisks(ctx, r.Spec)); err != nil {
			return err
		}
	}
	return a.advance(ctx, next, func(_ store.Tx, p *Progress) error {
		p.endTransfer(a.Now())
		if next == StepStop {
			p.StoppedAt = new(a.Now().UTC())
		}
		return nil
	})
}

// afterCopy returns the step that follows a complete transfer.
func (p Progress) afterCopy() Step {
	switch {
	case p.Step == StepImage:
		return StepImport
	case p.StoppedAt != nil:
		return StepInstall
	case p.Snapshot.SizeBytes > smallSnapshot && p.Snapshot.Sequence < maxRounds:
		return StepSnapshot
	case p.Live:
		return StepInstall
	}
	return StepStop
}

func (a *attempt) importImage(ctx context.Context) error {
	dir, r, err := a.stage(ctx)
	if err != nil {
		return err
	}
	imported := true
	for i, spec := range r.Spec.Images() {
		switch err := a.Images.Import(spec, dir, imagePrefix(i)); {
		case errors.Is(err, image.ErrFetching):
			imported = false // wait for that download
		case err != nil:
			return err
		}
	}
	_, err = a.awaitImages(ctx, r)
	if errors.Is(err, ErrPending) {
		a.try(ctx, func(ctx context.Context) error { // renews the source's lease
			_, err := a.source.Lock(ctx, metalv1.SourceLock{})
			return err
		})
	}
	if imported && errors.Is(err, image.ErrUnavailable) {
		return rejectf(image.ErrIntegrity, "the source has no copy of the image that matches its digests, and the URL cannot be used: %v", err)
	}
	if err != nil {
		return err
	}
	return a.advance(ctx, StepSnapshot, nil)
}

// awaitImages waits for the VM's image and discs, and returns the files of the image.
func (a *attempt) awaitImages(ctx context.Context, r *vm.Record) (files image.Files, err error) {
	err = poll(ctx, a.Wait, func() error {
		err = nil
		if r.Spec.NeedsImage() {
			files, err = a.Images.Ensure(ctx, r.Spec.Image, a.vm)
		}
		for _, cd := range r.Spec.CDs {
			_, cdErr := a.Images.Ensure(ctx, vm.CDImage(cd), a.vm)
			err = cmp.Or(err, cdErr)
		}
		if errors.Is(err, image.ErrFetching) {
			return rejectf(ErrPending, "waiting for the image to be installed")
		}
		return err
	})
	return files, err
}

// snapshot acknowledges the latest transfer and records the snapshot that the source returns.
func (a *attempt) snapshot(ctx context.Context, request func(context.Context, int) (*metalv1.SourceSnapshot, error)) error {
	received := a.record.Status.received()
	s, err := request(ctx, received)
	if err != nil {
		return err
	}
	if s.Sequence <= received {
		return conflictf("the source returned an invalid snapshot")
	}
	return a.advance(ctx, StepCopy, func(tx store.Tx, p *Progress) error {
		p.beginTransfer(s, a.Now())
		p.Bytes += MaxWriteBytes(p.beyondVolumes(s.Files))
		if s.PoweredOff {
			return vm.SetPoweredOff(tx, a.vm)
		}
		return nil
	})
}

func (a *attempt) install(ctx context.Context) error {
	r, err := vm.Load(ctx, a.Store, a.vm)
	if err != nil {
		return err
	}
	base, err := a.awaitImages(ctx, r)
	if err != nil {
		return err
	}
	live := a.record.Status.Live
	hold := vm.HoldPaused
	if live {
		hold = vm.HoldIncoming
	}
	if err := a.Disks.Install(ctx, a.vm, base, live); err != nil {
		return err
	}
	return a.advance(ctx, StepLaunch, func(tx store.Tx, _ *Progress) error { return vm.SetHold(tx, a.vm, hold) })
}

// launch waits for the paused process. It is a cold migration's last chance to fail without losing any writes.
func (a *attempt) launch(ctx context.Context) error {
	err := poll(ctx, a.Wait, func() error {
		r, err := vm.Load(ctx, a.Store, a.vm)
		switch {
		case err != nil:
			return err
		case r.Status.Checkpoint.HoldApplied:
			return a.checkLaunched(r)
		case r.Status.State == metalv1.StateFailed && r.Status.Error != nil:
			return fmt.Errorf("%w on the destination: %s", errLaunch, r.Status.Error.Message)
		}
		return pending("launch", r)
	})
	if err != nil {
		return err
	}
	if !a.record.Status.Live {
		return a.advance(ctx, StepStart, a.commit)
	}
	return a.advance(ctx, StepLive, nil)
}

// recheckNetwork repeats the checks of lock, because a transfer may have taken hours.
func (a *attempt) recheckNetwork(r *vm.Record) error {
	return cutOff(cmp.Or(a.CheckNetwork(r.Spec.Network), a.CheckBridges(vm.DevicesOf(r).BridgedNICs)))
}

// checkLaunched is like recheckNetwork, but also returns ErrPending to keep a running guest on the source until
// the process here is connected.
func (a *attempt) checkLaunched(r *vm.Record) error {
	if err := a.recheckNetwork(r); err != nil || !a.record.Status.Live {
		return err
	}
	if err := a.CheckConnected(r.Spec.Slot, vm.DevicesOf(r).BridgedNICs); err != nil {
		return rejectf(ErrPending, "%v", err)
	}
	return nil
}

// commit lets the guest run on this host.
func (a *attempt) commit(tx store.Tx, p *Progress) error {
	p.Committed = true
	return vm.SetHold(tx, a.vm, vm.HoldNone)
}

func (a *attempt) receiveLive(ctx context.Context) error {
	if a.record.Status.StoppedAt != nil {
		return rejectf(ErrTransfer, "the live transfer was interrupted by a restart of the destination's metald")
	}
	r, err := vm.Load(ctx, a.Store, a.vm)
	if err != nil {
		return err
	}
	err = a.advance(ctx, StepLive, func(_ store.Tx, p *Progress) error {
		p.StoppedAt = new(a.Now().UTC())
		p.beginTransfer(&metalv1.SourceSnapshot{Sequence: p.received() + 1}, a.Now())
		return nil
	})
	if err != nil {
		return err
	}
	var sent int64
	var recordedAt time.Time
	paused, err := a.source.ReceiveLive(ctx, a.streamRequest(), func(done, total int64) {
		sent = done
		if a.Now().Sub(recordedAt) < time.Second {
			return
		}
		recordedAt = a.Now()
		// This progress is only displayed, so a failure to record it does not matter.
		_ = a.advance(ctx, StepLive, func(_ store.Tx, p *Progress) error {
			p.transfer().TransferredMiB = done >> 20
			p.transfer().TotalMiB = mib(total)
			return nil
		})
	})
	if err != nil {
		return err
	}
	stoppedAt := a.Now().Add(-paused).UTC()
	// This is the last chance to resume the guest on the source. It is paused, so do not wait for a repair.
	if err := cmp.Or(a.recheckNetwork(r), cutOff(a.CheckConnected(r.Spec.Slot, vm.DevicesOf(r).BridgedNICs))); err != nil {
		return err
	}
	return a.advance(ctx, StepStart, func(tx store.Tx, p *Progress) error {
		p.StoppedAt = &stoppedAt
		p.transfer().TotalMiB = mib(sent)
		p.endTransfer(a.Now())
		return a.commit(tx, p)
	})
}

// start waits until the VM is in its desired power state.
func (a *attempt) start(ctx context.Context) error {
	var startedAt time.Time
	err := awaitVM(ctx, a.Store, a.Wait, a.vm, func() error {
		r, err := vm.Load(ctx, a.Store, a.vm)
		if err != nil {
			return err
		}
		// A running guest ends the downtime at once. Any other state is final only once the VM
		// controller has applied the change of hold.
		settled := r.Status.State == metalv1.StateRunning || r.Status.Checkpoint.HoldApplied
		if r.Status.State != vm.PowerState(r) || !settled {
			return pending("start", r)
		}
		startedAt = a.Now()
		return nil
	})
	if err != nil {
		return err
	}
	next := StepReady
	if a.record.Status.Live {
		next = StepRelease
	}
	return a.advance(ctx, next, func(_ store.Tx, p *Progress) error {
		p.DowntimeMS = new(max(startedAt.Sub(*p.StoppedAt).Milliseconds(), 0))
		return nil
	})
}

func (a *attempt) destroy(ctx context.Context) error {
	if a.record.Status.Force {
		a.try(ctx, a.source.Destroy)
	} else if err := a.source.Destroy(ctx); err != nil && metalclient.ErrorCode(err) != metalv1.CodeNotFound {
		return err
	}
	return a.advance(ctx, StepCompleted, func(tx store.Tx, _ *Progress) error { return vm.Unlock(tx, a.vm) })
}

// try sends a request once and logs its failure.
func (a *attempt) try(ctx context.Context, request func(context.Context) error) {
	ctx, cancel := context.WithTimeout(ctx, optionalTimeout)
	defer cancel()
	if err := request(ctx); err != nil {
		a.Logger.InfoContext(ctx, "continuing the migration without its source", "migration", a.record.Name, "step", a.record.Status.Step, "error", err)
	}
}
