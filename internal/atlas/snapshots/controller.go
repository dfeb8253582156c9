package snapshots

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/task"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// takeDeadline is how long after the request a snapshot may be taken. A later one could include the
	// very change that it was meant to undo.
	takeDeadline = time.Minute
	callTimeout  = time.Minute
	// pollInterval applies while a request is open, and recheckInterval otherwise.
	pollInterval, recheckInterval = 2 * time.Second, 45 * time.Second
)

// Controller takes, deletes and observes snapshots. It handles all those of one VM together, so it cannot
// rediscover one that it is deleting.
type Controller struct {
	store   store.Store
	connect atlas.Connect
	started time.Time
	// searched maps the name of each VM whose restore points have been read to its ID, or to "" if the last
	// attempt has failed.
	searched sync.Map
}

// New returns a controller. It does nothing until it is added to a running manager.
func New(s store.Store, connect atlas.Connect) *Controller {
	return &Controller{store: s, connect: connect, started: time.Now()}
}

// Add registers the controller with m.
func (c *Controller) Add(m *reconcile.Manager) error {
	vmOf := func(e store.Event) []string { return atlas.Snapshots.Kind.Indexes[atlas.ByVM](e.Object) }
	return m.Add(reconcile.Controller{
		Name: "atlas-snapshots", Reconciler: reconcile.Func(c.reconcile), Workers: 32, BackoffMax: recheckInterval,
		Sources: []reconcile.Source{
			{Query: store.Query{Kind: atlas.Snapshots.Kind.Name}, Keys: vmOf},
			{Query: store.Query{Kind: atlas.VMs.Kind.Name}},
		},
	})
}

// run is one reconcile of the snapshots of one VM.
type run struct {
	// vm and host are nil if they do not exist.
	vm        *atlas.VM
	host      *atlas.Host
	snapshots []*atlas.Snapshot
	// seen is the VM on its host, with the changes of this run. If it is nil, obstacle says why.
	seen     *metalv1.VM
	obstacle error
	// failures has the failed requests, by the name of their snapshot.
	failures map[string]error
	// taken names the snapshots that this run has taken.
	taken []string
}

func (c *Controller) reconcile(ctx context.Context, name string) (reconcile.Result, error) {
	r := &run{failures: map[string]error{}}
	err := c.store.View(ctx, func(view store.Reader) (err error) {
		if r.snapshots, err = named(view, name); err != nil {
			return err
		}
		if r.vm, err = atlas.Lookup(view, atlas.VMs, name); r.vm == nil {
			c.searched.Delete(name)
			return err
		}
		if len(r.snapshots) > 0 || c.needsSearch(r.vm) {
			r.host, err = atlas.Lookup(view, atlas.Hosts, r.vm.Status.Host)
		}
		return err
	})
	if err != nil || (len(r.snapshots) == 0 && r.host == nil) {
		return reconcile.Result{}, err
	}
	r.obstacle = checkReachable(r.vm, r.host)
	if r.obstacle == nil {
		r.obstacle = r.send(ctx, c.connect(r.host))
	}
	if len(r.snapshots) > 0 || (r.seen != nil && len(r.seen.RestorePoints) > 0) {
		err = c.store.Update(ctx, r.record)
	}
	switch {
	case errors.Is(err, store.ErrConflict) || errors.Is(err, store.ErrNotFound):
		return reconcile.Result{}, nil // the change has queued the VM again
	case err != nil:
		return reconcile.Result{}, fmt.Errorf("record the snapshots of VM %s: %w", name, err)
	case r.seen != nil:
		c.searched.Store(name, r.seen.ID)
	case r.vm != nil:
		c.searched.Store(name, "")
	}
	if slices.ContainsFunc(r.snapshots, func(s *atlas.Snapshot) bool { return IsPending(s) || s.Deleting() }) {
		return reconcile.Result{After: pollInterval}, nil
	}
	return reconcile.Result{After: recheckInterval}, nil
}

// needsSearch reports whether vm may have restore points that the database lacks.
func (c *Controller) needsSearch(vm *atlas.VM) bool {
	id, tried := c.searched.Load(vm.Name)
	hasPast := vm.CreatedAt.Before(c.started) || !vm.Status.AdoptedAt.IsZero()
	return (hasPast || tried) && id != vm.Status.ID
}

// checkReachable returns why the restore points of vm cannot be used now. Both arguments may be nil.
func checkReachable(vm *atlas.VM, host *atlas.Host) error {
	switch {
	case vm == nil || vm.Deleting():
		return errors.New("the VM is being deleted")
	case vm.Status.ID == "":
		return errors.New("no host has created the VM yet")
	case host == nil || vm.Status.State == atlasv1.StateLost:
		return errors.New("the VM is lost")
	case !atlas.HostResponds(host):
		return fmt.Errorf("host %s is unreachable", host.Name)
	case vm.Status.Migration != "":
		return fmt.Errorf("migration %s is moving the VM", vm.Status.Migration)
	}
	return nil
}

// point returns the restore point of s, or nil.
func (r *run) point(s *atlas.Snapshot) *metalv1.RestorePoint {
	if r.seen == nil {
		return nil
	}
	i := slices.IndexFunc(r.seen.RestorePoints, func(p metalv1.RestorePoint) bool { return p.ID == pointID(s) })
	if i < 0 {
		return nil
	}
	return &r.seen.RestorePoints[i]
}

// send reads the VM from its host, and makes the requests that are due.
func (r *run) send(ctx context.Context, client *metal.Client) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	seen, err := client.GetVM(ctx, r.vm.Status.ID)
	if err != nil {
		return task.HostError(r.host.Name, err)
	}
	r.seen = seen
	for _, s := range r.snapshots {
		switch {
		case s.Status.VirtualMachineUID != r.vm.UID:
		case s.Deleting(): // also without a restore point, because the host may still be creating it
			r.failures[s.Name] = task.HostError(r.host.Name, client.DeleteRestorePoint(ctx, seen.ID, pointID(s)))
		case IsPending(s) && r.point(s) == nil && time.Since(s.CreatedAt) < takeDeadline:
			r.failures[s.Name] = r.take(ctx, client, s)
		}
	}
	return nil
}

func (r *run) take(ctx context.Context, client *metal.Client, s *atlas.Snapshot) error {
	for _, a := range r.seen.Desired.Volumes {
		// The snapshot would keep it attached.
		if name := atlas.AttachmentOf(&r.vm.Spec, a).Name; atlas.Attachment(&r.vm.Spec, name) == nil {
			return fmt.Errorf("volume %s is being detached", name)
		}
	}
	point, err := client.CreateRestorePoint(ctx, r.seen.ID, pointID(s))
	if err != nil {
		return task.HostError(r.host.Name, err)
	}
	r.seen.RestorePoints = append(r.seen.RestorePoints, *point)
	r.taken = append(r.taken, s.Name)
	return nil
}

// record stores the outcome of the run. It returns store.ErrConflict if a snapshot has changed meanwhile.
func (r *run) record(tx store.Tx) error {
	for _, stored := range r.snapshots {
		s := *stored
		orphaned := r.vm == nil || r.vm.UID != s.Status.VirtualMachineUID
		if orphaned {
			atlas.RemoveFinalizer(&s.Metadata)
			setState(&s, reasonDeleting, "the VM was deleted")
		} else if err := r.describe(tx, &s); err != nil {
			return err
		}
		if err := atlas.Snapshots.Update(tx, &s); err != nil {
			return err
		}
		if orphaned && !s.Deleting() {
			if _, err := tx.Delete(atlas.Snapshots.Kind.Name, s.Name, 0); err != nil {
				return err
			}
		}
	}
	return r.discover(tx)
}

// describe sets the status of s, and removes its finalizer once it is deleted.
func (r *run) describe(view store.Reader, s *atlas.Snapshot) error {
	failure := cmp.Or(r.obstacle, r.failures[s.Name])
	onNoHost := r.vm.Status.State == atlasv1.StateLost || r.vm.Status.ID == ""
	switch {
	case s.Deleting() && (failure == nil || onNoHost):
		atlas.RemoveFinalizer(&s.Metadata)
	case s.Deleting():
		setState(s, reasonDeleting, "waiting to delete the snapshot: %s", failure)
	case r.point(s) != nil:
		return r.observe(view, s)
	case IsPending(s) && time.Since(s.CreatedAt) >= takeDeadline:
		setState(s, reasonFailed, "the snapshot was not taken within a minute (%s); delete it, and take another", atlas.ReadyCondition(s.Status.Readiness).Message)
	case IsPending(s):
		setState(s, reasonPending, "%v", failure)
	case isStalled(s):
	case onNoHost:
		setState(s, reasonMissing, "the VM is lost, and its snapshots with it")
	case r.seen != nil:
		setState(s, reasonMissing, "host %s no longer has the snapshot; delete it", r.host.Name)
	case r.vm.Deleting():
		setState(s, reasonDeleting, "%s", failure)
	case r.host == nil || !atlas.HostResponds(r.host) || r.vm.Status.State == atlasv1.StateUnknown:
		setState(s, reasonHostUnreachable, "%s", failure)
	}
	return nil
}

// observe copies the restore point of s to its status.
func (r *run) observe(view store.Reader, s *atlas.Snapshot) error {
	point, status := r.point(s), &s.Status
	status.Host = r.host.Name
	status.ID = point.ID
	status.TakenAt = point.TakenAt.UTC()
	status.Frozen = point.Frozen
	if status.Hardware.DiskBus == "" { // it was requested before the VM had its defaults
		status.Hardware = atlas.HardwareOf(r.vm)
	}
	status.Volumes = nil
	for _, disk := range point.Disks {
		if disk.Name == metalv1.BootDiskName {
			status.Resources.DiskMiB = disk.SizeMiB
			continue
		}
		a := attachmentOf(r.vm, r.seen, disk.Name)
		copied := atlasv1.CopiedVolume{Name: a.Name, DeviceName: a.DeviceName, SizeMiB: disk.SizeMiB, StoragePool: atlasv1.DefaultStoragePool}
		v, err := atlas.LookupByVolumeID(view, disk.Name)
		if err != nil {
			return err
		}
		if v != nil {
			copied.StoragePool = v.Spec.StoragePool
		}
		status.Volumes = append(status.Volumes, copied)
	}
	setState(s, reasonTaken, "")
	if slices.Contains(r.taken, s.Name) {
		return recordKeys(view, s, r.vm, r.seen)
	}
	return nil
}

// attachmentOf returns the names of the disk with the given ID. The boot disk is named after its ID.
func attachmentOf(vm *atlas.VM, seen *metalv1.VM, id string) atlasv1.VolumeAttachment {
	for _, a := range seen.Desired.Volumes {
		if a.ID == id {
			return atlas.AttachmentOf(&vm.Spec, a)
		}
	}
	return atlasv1.VolumeAttachment{Name: id}
}

// discover stores a snapshot for each restore point that has none.
func (r *run) discover(tx store.Tx) error {
	if r.seen == nil {
		return nil
	}
	// A host cannot be trusted to observe the limit, nor to keep its IDs.
	room := 4*metalv1.MaxRestorePoints - len(r.snapshots)
	for _, point := range r.seen.RestorePoints {
		if room <= 0 || slices.ContainsFunc(r.snapshots, func(s *atlas.Snapshot) bool { return pointID(s) == point.ID }) {
			continue
		}
		room--
		if err := r.adopt(tx, point.ID); err != nil {
			return fmt.Errorf("store restore point %s: %w", point.ID, err)
		}
	}
	return nil
}

func (r *run) adopt(tx store.Tx, id string) error {
	for _, name := range append([]string{atlas.NameInID(id)}, atlas.FallbackNames(id)...) {
		other, err := atlas.Lookup(tx, atlas.Snapshots, name)
		if err != nil {
			return err
		}
		if other != nil || id == "" || len(new(resource.Info).CheckName(name)) > 0 {
			continue
		}
		s := &atlas.Snapshot{Name: name, Finalizers: []string{atlasv1.Finalizer}}
		bind(s, r.vm)
		s.Status.ID = id
		if err := r.observe(tx, s); err != nil {
			return err
		}
		return atlas.Snapshots.Create(tx, s)
	}
	return nil
}
