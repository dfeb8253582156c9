package restores

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/snapshots"
	"freehold.dev/freehold/internal/atlas/task"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// stallDeadline is how long a restore may make no progress before it fails.
	stallDeadline = 15 * time.Minute
	// idleTimeout is how long one attempt may move no data. A host needs time to flush a disk.
	idleTimeout      = 5 * time.Minute
	callTimeout      = 30 * time.Second
	minPoll, maxPoll = 200 * time.Millisecond, 5 * time.Second
	// retention is how long the record of a restore remains after its end.
	retention = 7 * 24 * time.Hour
	// maxCopies limits the restores that move data at once, and so their memory.
	maxCopies = 4
)

// Config configures a [Controller]. All fields are required.
type Config struct {
	Store      store.Store
	Connect    atlas.Connect
	Mesh       netip.Prefix
	OpenBackup atlas.OpenBackup
	// StoreFile makes a file of an image available to hosts, and calls refer to store a reference to it.
	StoreFile func(ctx context.Context, file string, r io.Reader, refer func(store.Tx, atlasv1.File) error) error
	// Informed reports whether each host has reported or timed out since the server started.
	Informed func() bool
	// Hold returns why the stored state of a VM may be out of date, or "".
	Hold  func(*atlas.VM) string
	Guard Guard
}

// Controller carries out restores.
type Controller struct {
	cfg     Config
	started time.Time
	copies  chan struct{}
}

// New returns a controller. It does nothing until it is added to a running manager.
func New(cfg Config) *Controller {
	return &Controller{cfg: cfg, started: time.Now(), copies: make(chan struct{}, maxCopies)}
}

// Add registers the controller with m.
func (c *Controller) Add(m *reconcile.Manager) error {
	return m.Add(reconcile.Controller{
		Name: "atlas-restores", Sources: []reconcile.Source{{Query: store.Query{Kind: atlas.Restores.Kind.Name}}}, Workers: 4 * maxCopies,
		Reconciler: task.WithBackoff(c.cfg.Store, atlas.Restores, callTimeout, c.reconcile), BackoffMax: callTimeout,
	})
}

// run is one reconcile of one restore.
type run struct {
	*Controller
	// restore is as it was when the run began.
	restore *atlas.Restore
	source  *Source
	// vm is nil if it does not exist.
	vm *atlas.VM
	// client and seen are set if the host has returned the VM. Otherwise, hostErr is set if it may have it.
	client  *metal.Client
	seen    *metalv1.VM
	hostErr error
}

// waitError means that a restore has to wait, although nothing has failed.
type waitError struct {
	message string
	// queued is set if it waits for work that has a deadline of its own.
	queued bool
}

func (e waitError) Error() string { return e.message }

func waitf(format string, args ...any) error { return waitError{message: fmt.Sprintf(format, args...)} }

func (c *Controller) reconcile(ctx context.Context, restore *atlas.Restore) (time.Duration, error) {
	if atlas.RestoreEnded(restore) {
		return c.expire(ctx, restore)
	}
	r := &run{Controller: c, restore: restore}
	if err := r.observe(ctx); err != nil {
		return 0, err
	}
	err := r.step(ctx)
	if refusal, refused := errors.AsType[*rest.Problem](err); refused {
		err = r.fail(ctx, refusal.Message)
	} else if errors.Is(err, atlas.ErrBackupDamaged) {
		err = r.fail(ctx, err.Error())
	}
	if err == nil || ctx.Err() != nil {
		return minPoll, ctx.Err()
	}
	// Poll less often the longer the restore has gone without a change.
	return min(max(time.Since(restore.UpdatedAt)/4, minPoll), maxPoll), r.report(ctx, err)
}

func (c *Controller) expire(ctx context.Context, restore *atlas.Restore) (time.Duration, error) {
	if left := retention - time.Since(restore.Status.FinishedAt); left > 0 {
		return left, nil
	}
	return 0, c.cfg.Store.Update(ctx, func(tx store.Tx) error {
		_, err := tx.Delete(atlas.Restores.Kind.Name, restore.Name, restore.Revision)
		return err
	})
}

// update applies f to the latest version of the restore, and stores the result.
func (r *run) update(ctx context.Context, f func(store.Tx, *atlas.Restore) error) error {
	return r.cfg.Store.Update(ctx, func(tx store.Tx) error {
		restore, err := task.Current(tx, atlas.Restores, r.restore)
		if err != nil {
			return err
		}
		if err := f(tx, restore); err != nil {
			return err
		}
		return atlas.Restores.Update(tx, restore)
	})
}

// report records why the restore cannot go on, and returns an error if the next attempt should back off.
func (r *run) report(ctx context.Context, cause error) error {
	w, waiting := errors.AsType[waitError](cause)
	err := r.update(ctx, func(_ store.Tx, restore *atlas.Restore) error {
		s := &restore.Status
		if atlas.RestoreEnded(restore) {
			return nil // the write that ended it took effect after all
		}
		if w.queued && time.Since(s.AdvancedAt) > time.Minute {
			s.AdvancedAt = time.Now().UTC()
		}
		reason := reasonRetrying
		if waiting {
			reason = string(s.State)
		}
		task.SetState(&s.Readiness, false, r.overdue(restore), reason, cause.Error())
		return nil
	})
	if err != nil || waiting {
		return err
	}
	return reconcile.Expected(cause)
}

// overdue reports whether a restore has reached its deadline. The server's downtime counts only for a rollback,
// which has no copy to lose and must not come as a surprise.
func (c *Controller) overdue(restore *atlas.Restore) bool {
	hadTime := isRollback(restore) || time.Since(c.started) >= stallDeadline
	return hadTime && time.Since(restore.Status.AdvancedAt) >= stallDeadline
}

// observe reads the VM from the database and from its host.
func (r *run) observe(ctx context.Context) error {
	var host *atlas.Host
	err := r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		if r.vm, err = vmWithUID(view, r.restore.Status.VirtualMachineUID); r.vm != nil {
			host, err = atlas.Lookup(view, atlas.Hosts, r.vm.Status.Host)
		}
		return err
	})
	switch {
	case err != nil:
		return fmt.Errorf("read the VM of restore %s: %w", r.restore.Name, err)
	case host == nil || r.vm.Status.ID == "" || r.vm.Status.State == atlasv1.StateLost:
	case !atlas.HostResponds(host):
		r.hostErr = fmt.Errorf(`host %[1]s is unreachable; if it is permanently lost, power it off and run "freehold delete host %[1]s --force"`, host.Name)
	default:
		r.client = r.cfg.Connect(host)
		r.hostErr = r.call(ctx, func(ctx context.Context) error {
			seen, err := r.client.GetVM(ctx, r.vm.Status.ID)
			if err == nil {
				r.seen = seen
			}
			return err
		})
	}
	return nil
}

// call makes a short request to the VM's host.
func (r *run) call(ctx context.Context, request func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	return task.HostError(r.vm.Status.Host, request(ctx))
}

// hostState returns the state of the restore on the host, or "" if the host has not shown that it has it.
func (r *run) hostState() metalv1.RestoreState {
	if r.seen == nil || r.seen.Restore == nil || r.seen.Restore.ID != metalID(r.restore) {
		return ""
	}
	return r.seen.Restore.State
}

// step does what can be done now.
func (r *run) step(ctx context.Context) error {
	s := &r.restore.Status
	switch state := r.hostState(); {
	case state == metalv1.RestoreCompleted:
		return r.update(ctx, func(tx store.Tx, restore *atlas.Restore) error {
			return r.finish(tx, restore, atlasv1.RestoreCompleted, "")
		})
	case state == metalv1.RestoreCommitted && r.seen.Observed.Error != nil:
		return fmt.Errorf("host %s keeps trying to replace the disks: %s", r.vm.Status.Host, r.seen.Observed.Error.Message)
	case state == metalv1.RestoreCommitted:
		return waitf("host %s is replacing the disks", r.vm.Status.Host)
	case r.hostErr != nil && (s.State == atlasv1.RestoreReplacing || s.Outdated):
		return r.hostErr // only the host knows whether it was committed
	case s.State == atlasv1.RestoreReplacing && r.seen == nil:
		return rest.Conflict("the VM was deleted or lost while its disks were being replaced; its volumes may have either content")
	case r.seen != nil && r.seen.IsCaller:
		return rest.Conflict("the server runs in this VM, and would replace its own disks; first move the server to another machine")
	}
	err := r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		r.source, err = check(view, r.restore, r.cfg.Guard)
		return err
	})
	switch {
	case err != nil:
		return err
	case s.State == atlasv1.RestoreReplacing && r.hostState() == "":
		return rest.Conflict("host %s no longer has the restore", r.vm.Status.Host)
	case r.overdue(r.restore):
		return rest.Conflict("no progress for %.0f minutes: %s", stallDeadline.Minutes(), atlas.ReadyCondition(s.Readiness).Message)
	}
	if err := r.awaitVM(); err != nil {
		return err
	}
	if s.State == atlasv1.RestorePending {
		return r.prepare(ctx)
	}
	return r.replace(ctx)
}

// awaitVM returns why the VM must be left alone for now.
func (r *run) awaitVM() error {
	switch {
	case r.vm == nil && !r.cfg.Informed():
		return waitf("the server has just started; waiting for each host to report or time out")
	case r.vm == nil || r.vm.Status.ID == "":
		return nil
	case r.vm.Status.Migration != "":
		return waitError{message: "waiting for migration " + r.vm.Status.Migration + " to end", queued: true}
	case r.hostErr != nil:
		return r.hostErr
	}
	if hold := r.cfg.Hold(r.vm); hold != "" {
		return waitf("%s", hold)
	}
	return nil
}

// fail ends a restore that has changed no data. The VM's controller deletes what the host has staged.
func (r *run) fail(ctx context.Context, message string) error {
	if r.restore.Status.State == atlasv1.RestoreReplacing && r.hostState() != "" {
		// A commit may still be on its way. The host accepts only one of the two.
		if err := r.discard(ctx); err != nil {
			return err
		}
	}
	return r.update(ctx, func(tx store.Tx, restore *atlas.Restore) error {
		return r.finish(tx, restore, atlasv1.RestoreFailed, message)
	})
}

// discard deletes the restore that the host has.
func (r *run) discard(ctx context.Context) error {
	return r.call(ctx, func(ctx context.Context) error { return r.client.DeleteRestore(ctx, r.seen.ID, r.seen.Restore.ID) })
}

// read calls f with the content of the source.
func (r *run) read(ctx context.Context, f func(atlas.BackupReader) error) error {
	if backup := r.source.backup; backup != nil {
		reader, err := r.cfg.OpenBackup(ctx, backup)
		if err != nil {
			return fmt.Errorf("open backup %s: %w", backup.Name, err)
		}
		return f(reader)
	}
	if r.source.migration != "" {
		return waitError{message: "waiting for migration " + r.source.migration + " to move the snapshot", queued: true}
	}
	reader, err := snapshots.Open(ctx, r.cfg.Store, r.cfg.Connect, r.source.snapshot)
	if err != nil {
		return fmt.Errorf("open snapshot %s: %w", r.source.snapshot.Name, err)
	}
	defer reader.Close(ctx)
	return f(reader)
}
