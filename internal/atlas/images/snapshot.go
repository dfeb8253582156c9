package images

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// takeDeadline is how long after the request a failure to take a snapshot is still retried.
	takeDeadline = time.Hour
	// storeDeadline is how long after it was taken a failure to store a snapshot is still retried.
	storeDeadline = 6 * time.Hour
	// deleteDeadline is how long a deletion waits for the host, which expires its copy by itself.
	deleteDeadline = time.Minute

	callTimeout = 30 * time.Second
	// createTimeout is generous, because each lost response leaves a copy on the host until it expires.
	createTimeout = 2 * time.Minute
)

func newSnapshotStatus(vm *atlas.VM) (status atlasv1.VMSnapshotStatus) {
	status.VirtualMachineUID, status.Network = vm.UID, vm.Spec.Network
	status.Network.ReservedAddress = ""
	status.ExcludedVolumes = atlas.VolumeNames(&vm.Spec)
	if status.Network.AddressPool != atlasv1.NoAddressPool { // the pool may not outlive the snapshot
		status.Network.AddressPool = ""
	}
	setState(&status.Readiness, reasonPending, "waiting to take the snapshot")
	return status
}

// isStored reports whether a snapshot has reached the blob store.
func isStored(s *atlas.Snapshot) bool {
	_, ok := s.Status.Content.Files[atlasv1.FileRootFS]
	return ok
}

func (s *Service) editSnapshot(ctx context.Context, snapshot *atlas.Snapshot, f func(*atlas.Snapshot)) error {
	return edit(ctx, s.cfg.Store, atlas.Snapshots, snapshot, f)
}

func (s *Service) reconcileSnapshot(ctx context.Context, snapshot *atlas.Snapshot) (time.Duration, error) {
	switch {
	case snapshot.Deleting():
		return 0, s.finalize(ctx, snapshot)
	case isStored(snapshot):
		after, err := s.checkStored(ctx, snapshot)
		return after, errors.Join(err, s.deleteCopy(ctx, snapshot))
	case isStalled(snapshot.Status.Readiness):
		return 0, s.deleteCopy(ctx, snapshot)
	}
	step, deadline := s.take, snapshot.CreatedAt.Add(takeDeadline)
	if snapshot.Status.ID != "" {
		step, deadline = s.fetch, snapshot.Status.TakenAt.Add(storeDeadline)
	}
	failure := step(ctx, snapshot)
	if failure == nil || errors.Is(failure, store.ErrNotFound) {
		return pollInterval, failure
	}
	if isPermanent(failure) || time.Now().After(deadline) {
		return 0, s.editSnapshot(ctx, snapshot, func(latest *atlas.Snapshot) {
			latest.Status.Progress = nil
			latest.Status.Content = atlasv1.Content{}
			setState(&latest.Status.Readiness, reasonFailed, failure.Error()+"; delete this snapshot and take a new one")
		})
	}
	message := fmt.Sprintf("%s; trying until %s", failure, deadline.UTC().Format(time.RFC3339))
	if err := s.editSnapshot(ctx, snapshot, func(latest *atlas.Snapshot) { setState(&latest.Status.Readiness, reasonRetrying, message) }); err != nil {
		return 0, err
	}
	return 0, reconcile.Expected(failure)
}

// reachable returns the named host if it responds. The error is permanent if the host was removed.
func (s *Service) reachable(ctx context.Context, name string) (*atlas.Host, error) {
	switch host, err := atlas.Load(ctx, s.cfg.Store, atlas.Hosts, name); {
	case err != nil:
		return nil, err
	case host == nil:
		return nil, permanentf("host %q was removed", name)
	case !atlas.HostResponds(host):
		return nil, fmt.Errorf("host %q is not ready", name)
	default:
		return host, nil
	}
}

// loadVM returns the VM of a snapshot if a host can copy it now.
func loadVM(r store.Reader, snapshot *atlas.Snapshot) (*atlas.VM, error) {
	name := snapshot.Spec.VirtualMachine
	switch vm, err := atlas.Lookup(r, atlas.VMs, name); {
	case err != nil:
		return nil, err
	case vm == nil || vm.UID != snapshot.Status.VirtualMachineUID || vm.Deleting():
		return nil, permanentf("virtual machine %q was deleted", name)
	case vm.Status.Migration != "":
		return nil, fmt.Errorf("waiting for migration %q of virtual machine %q", vm.Status.Migration, name)
	case vm.Status.ID == "" || vm.Status.Host == "":
		return nil, fmt.Errorf("waiting for a host to create virtual machine %q", name)
	default:
		return vm, nil
	}
}

// take creates a copy on the VM's host, and records its ID. The call is not idempotent: if the
// response is lost or the server dies, the next attempt creates another copy, and the first expires.
func (s *Service) take(ctx context.Context, snapshot *atlas.Snapshot) error {
	var vm *atlas.VM
	err := s.cfg.Store.View(ctx, func(r store.Reader) (err error) {
		vm, err = loadVM(r, snapshot)
		return err
	})
	if err != nil {
		return err
	}
	host, err := s.reachable(ctx, vm.Status.Host)
	if err != nil {
		return err
	}
	call, cancel := context.WithTimeout(ctx, createTimeout)
	defer cancel()
	adopted, err := s.adoptedSource(call, host, vm)
	if err != nil {
		return err
	}
	taken, err := s.cfg.Connect(host).CreateSnapshot(call, vm.Status.ID, metalv1.SnapshotRequest{})
	if err != nil {
		return fmt.Errorf("take the snapshot on host %q: %w", host.Name, err)
	}
	return s.cfg.Store.Update(context.WithoutCancel(ctx), func(tx store.Tx) error {
		latest, err := current(tx, atlas.Snapshots, snapshot)
		if err != nil {
			return err
		}
		status := &latest.Status
		status.Host = host.Name
		status.ID = taken.ID
		status.TakenAt = time.Now().UTC()
		status.Frozen = taken.Frozen
		status.ExcludedVolumes = atlas.Union(atlas.VolumeNames(&vm.Spec), vm.Status.Volumes)
		held, _ := atlas.Reserved(vm, host.Name) // after a restore, a disk can be larger than its spec
		status.Resources = vm.Spec.Resources
		status.Resources.DiskMiB = max(status.Resources.DiskMiB, held.DiskMiB)
		// The snapshot shares the kernel and initrd of the VM's source. The host's own copies would not
		// boot: it compresses them, and passes a compressed initrd to the kernel as it is.
		_, errVM := current(tx, atlas.VMs, vm)
		source, err := Resolve(tx, &vm.Spec)
		if adopted != nil {
			source, err = sourceOnHost(tx, adopted)
		}
		switch err = errors.Join(err, errVM); {
		case errors.Is(err, store.ErrNotFound):
			setState(&status.Readiness, reasonFailed, fmt.Sprintf("virtual machine %q was deleted; delete this snapshot", vm.Name))
		case err != nil:
			return err
		default:
			delete(source.Content.Files, atlasv1.FileRootFS)
			status.Content = atlasv1.Content{Boot: source.Content.Boot, Files: source.Content.Files}
			setState(&status.Readiness, reasonStaging, fmt.Sprintf("host %q is compressing the disk", host.Name))
		}
		return atlas.Snapshots.Update(tx, latest)
	})
}

// adoptedSource returns what the host knows about an adopted VM, whose image the database may lack or
// have with other content. It returns nil for any other VM.
func (s *Service) adoptedSource(ctx context.Context, host *atlas.Host, vm *atlas.VM) (*metalv1.VM, error) {
	if vm.Status.AdoptedAt.IsZero() {
		return nil, nil
	}
	seen, err := s.cfg.Connect(host).GetVM(ctx, vm.Status.ID)
	if err != nil {
		return nil, fmt.Errorf("read the VM on host %q: %w", host.Name, err)
	}
	// Fail now rather than after the host has copied the disk.
	return seen, s.cfg.Store.View(ctx, func(r store.Reader) error {
		_, err := sourceOnHost(r, seen)
		return err
	})
}

// sourceOnHost returns the boot settings of a VM, with its kernel and initrd from any image or snapshot
// that has the same files.
func sourceOnHost(r store.Reader, seen *metalv1.VM) (Source, error) {
	image := &seen.Desired.Image
	content := atlasv1.Content{
		Boot:  atlasv1.Boot{Architecture: image.Architecture, Cmdline: image.Cmdline, Firmware: string(image.Firmware)},
		Files: map[string]atlasv1.File{},
	}
	for _, name := range []string{atlasv1.FileKernel, atlasv1.FileInitrd} {
		digest := seen.Image.Digests[name]
		if digest == "" {
			continue
		}
		file, err := findFile(r, name, digest)
		if err != nil {
			return Source{}, err
		}
		content.Files[name] = file
	}
	return Source{Content: content}, nil
}

func findFile(r store.Reader, name, digest string) (atlasv1.File, error) {
	q := store.Query{Index: atlas.ByBlob, Value: digest}
	images, _, errImages := atlas.Images.List(r, q)
	snapshots, _, errSnapshots := atlas.Snapshots.List(r, q)
	if err := errors.Join(errImages, errSnapshots); err != nil {
		return atlasv1.File{}, fmt.Errorf("find the %s %s: %w", name, digest, err)
	}
	var files []atlasv1.File
	for _, image := range images {
		files = append(files, image.Status.Content.Files[name])
	}
	for _, snapshot := range snapshots {
		files = append(files, snapshot.Status.Content.Files[name])
	}
	if i := slices.IndexFunc(files, func(f atlasv1.File) bool { return f.SHA256 == digest }); i >= 0 {
		return files[i], nil
	}
	return atlasv1.File{}, permanentf("no image has the %s that the VM boots, with the SHA-256 digest %s; create the VM's image again", name, digest)
}

// fetch does the next step in moving the host's copy to the blob store.
func (s *Service) fetch(ctx context.Context, snapshot *atlas.Snapshot) error {
	host, err := s.reachable(ctx, snapshot.Status.Host)
	if err != nil {
		return err
	}
	call, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	client := s.cfg.Connect(host)
	remote, err := client.GetSnapshot(call, snapshot.Status.ID)
	if metal.ErrorCode(err) == metalv1.CodeNotFound {
		return permanentf("host %q no longer has its copy", host.Name)
	}
	if err != nil {
		return fmt.Errorf("read the snapshot on host %q: %w", host.Name, err)
	}
	i := slices.IndexFunc(remote.Artifacts, func(a metalv1.Artifact) bool { return a.Name == atlasv1.FileRootFS })
	staged := i >= 0 && !slices.ContainsFunc(remote.Artifacts, func(a metalv1.Artifact) bool { return a.SHA256 == "" })
	switch {
	case !staged && remote.Error != nil:
		return permanentf("compress the disk on host %q: %s", host.Name, remote.Error.Message)
	case !staged:
		return nil
	case remote.Artifacts[i].StoredSizeBytes > maxStoredBytes(snapshot.Status.Resources.DiskMiB):
		return permanentf("host %q declares %d bytes, too many for a disk of %d MiB",
			host.Name, remote.Artifacts[i].StoredSizeBytes, snapshot.Status.Resources.DiskMiB)
	case remote.Status == metalv1.SnapshotCompleted:
		return s.assemble(ctx, snapshot, remote.Artifacts[i])
	}

	// Record the progress before starting the upload, because the server rejects the parts of a
	// snapshot that has no status.progress.
	if err := s.reportUpload(ctx, snapshot, remote.Artifacts[i]); err != nil || remote.Status == metalv1.SnapshotUploading {
		return err
	}
	if _, err := client.UploadSnapshot(call, remote.ID, s.uploadRequest(snapshot, host, remote.Artifacts)); err != nil {
		return fmt.Errorf("start the upload on host %q: %w", host.Name, err)
	}
	// If the request resumed a failed upload, return that failure so that the next attempt backs off.
	switch cause := s.partError.Load(); {
	case remote.Error == nil:
		return nil
	case cause != nil:
		return fmt.Errorf("write to the blob store: %w", *cause)
	}
	return fmt.Errorf("host %q failed to upload to %s: %s", host.Name, host.Status.Registration.ServerURL, remote.Error.Message)
}

func (s *Service) reportUpload(ctx context.Context, snapshot *atlas.Snapshot, disk metalv1.Artifact) error {
	p := &atlasv1.Progress{TotalBytes: disk.StoredSizeBytes}
	for _, part := range disk.Parts {
		p.Bytes += part.SizeBytes
	}
	if old := snapshot.Status.Progress; old != nil && *old == *p {
		return nil // an earlier failure remains visible until there is progress
	}
	return s.editSnapshot(ctx, snapshot, func(latest *atlas.Snapshot) {
		latest.Status.Progress = p
		setState(&latest.Status.Readiness, reasonUploading, fmt.Sprintf("host %q is uploading the disk%s", snapshot.Status.Host, percent(p)))
	})
}

// checkStored makes the conditions of a stored snapshot reflect whether its blobs still exist.
func (s *Service) checkStored(ctx context.Context, snapshot *atlas.Snapshot) (after time.Duration, err error) {
	lost, err := s.blobs.missing(ctx, snapshot.Status.Content.Files)
	if err != nil {
		return 0, err
	}
	reason, message := reasonStored, describeExcluded(snapshot.Status.ExcludedVolumes)
	if len(lost) > 0 {
		reason, after = reasonBlobMissing, recheckInterval
		message = describeLost(snapshot.Status.Content, lost) + "; restore the blob store, or delete the snapshot"
	}
	if reason == atlas.ReadyCondition(snapshot.Status.Readiness).Reason {
		return after, nil
	}
	return after, s.editSnapshot(ctx, snapshot, func(latest *atlas.Snapshot) { setState(&latest.Status.Readiness, reason, message) })
}

// deleteCopy deletes the host's copy of a snapshot, if there is one.
func (s *Service) deleteCopy(ctx context.Context, snapshot *atlas.Snapshot) error {
	if snapshot.Status.ID == "" {
		return nil
	}
	host, err := s.reachable(ctx, snapshot.Status.Host)
	if err == nil {
		call, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		err = s.cfg.Connect(host).DeleteSnapshot(call, snapshot.Status.ID)
	}
	if err != nil && !isPermanent(err) && metal.ErrorCode(err) != metalv1.CodeNotFound {
		return reconcile.Expected(fmt.Errorf("delete the copy on host %q: %w", snapshot.Status.Host, err))
	}
	return s.editSnapshot(ctx, snapshot, func(latest *atlas.Snapshot) { latest.Status.ID = "" })
}

// finalize removes a deleted snapshot's finalizer. The collector then deletes its blobs.
func (s *Service) finalize(ctx context.Context, snapshot *atlas.Snapshot) error {
	if !slices.Contains(snapshot.Finalizers, atlasv1.Finalizer) {
		return nil
	}
	failure := s.deleteCopy(ctx, snapshot)
	if time.Since(*snapshot.DeletionTimestamp) >= deleteDeadline {
		failure = nil
	}
	err := s.editSnapshot(ctx, snapshot, func(latest *atlas.Snapshot) {
		// Clearing the progress makes the server reject further parts. That ends any upload, which
		// would keep the host from deleting its copy.
		latest.Status.Progress = nil
		if failure != nil {
			setState(&latest.Status.Readiness, reasonDeleting, fmt.Sprintf("%s; retrying for up to %s", failure, deleteDeadline))
			return
		}
		atlas.RemoveFinalizer(&latest.Metadata)
	})
	return errors.Join(err, failure)
}
