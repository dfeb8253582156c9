package migrations

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// retention is how long a migration is kept after it has ended.
	retention = 24 * time.Hour
	// waitPoll is how often a move that cannot start is considered again.
	waitPoll       = 2 * time.Second
	requestTimeout = 10 * time.Second
	// workers is large because a request to a dead host blocks a worker until it times out, and that
	// must not delay another migration whose guest is switching hosts.
	workers = 64
)

// Config configures a [Controller].
type Config struct {
	Store   store.Store
	Connect atlas.Connect
	// Signer issues migration grants.
	Signer metal.Signer
	// CanDisrupt, if set, returns what a running VM has to wait for before the server may move it on
	// its own behalf, or "". reboots is true for a cold move. It is called inside transactions.
	CanDisrupt func(r store.Reader, vm *atlas.VM, reboots bool) (waitFor string, err error)
	// Started, if set, is called in the transaction that starts a migration, after vm has been stored.
	Started func(tx store.Tx, vm *atlas.VM) error
	// Informed reports whether the server has heard from its hosts since it started. Until then,
	// a stored drain may be one that was stopped after the database was backed up.
	Informed func() bool
	// Hold returns why the stored spec of a VM may be out of date, or "". Such a VM is not moved.
	Hold func(vm *atlas.VM) string
}

// Controller runs migrations and drains.
type Controller struct{ Config }

// New returns a Controller.
func New(c Config) *Controller { return &Controller{c} }

// saveStarted stores a VM whose migration starts in tx.
func (c *Controller) saveStarted(tx store.Tx, vm *atlas.VM) error {
	if err := atlas.SaveVM(tx, vm); err != nil || c.Started == nil {
		return err
	}
	return c.Started(tx, vm)
}

// Add registers the controllers.
func (c *Controller) Add(m *reconcile.Manager) error {
	add := func(name string, kind store.Kind, workers int, f reconcile.Func) error {
		return m.Add(reconcile.Controller{
			Name: name, Reconciler: f, Workers: workers, BackoffMax: 10 * time.Second,
			Sources: []reconcile.Source{{Query: store.Query{Kind: kind.Name}}},
		})
	}
	return errors.Join(
		add("migration", atlas.Migrations.Kind, workers, c.reconcile),
		add("migration-adoption", atlas.Hosts.Kind, 4, c.adopt),
		add("host-drain", atlas.Hosts.Kind, 1, c.drain),
	)
}

// load returns the state of the named migration. Its migration is nil if there is none.
func load(r store.Reader, name string) (s state, err error) {
	s.migration, err = atlas.Lookup(r, atlas.Migrations, name)
	if s.migration == nil {
		return s, err
	}
	status := &s.migration.Status
	s.vm, err = atlas.Lookup(r, atlas.VMs, s.migration.Spec.VirtualMachine)
	if err != nil {
		return s, err
	}
	if s.vm != nil && atlas.MetalID(&s.vm.Metadata) != status.VirtualMachineID {
		s.vm = nil // another VM has taken the name
	}
	source := status.Source
	if status.Phase == atlasv1.MigrationPending && s.vm != nil {
		source = s.vm.Status.Host
	}
	s.source, err = s.lookupHost(r, source)
	if err != nil {
		return s, err
	}
	s.destination, err = s.lookupHost(r, cmp.Or(status.Destination, s.migration.Spec.Host))
	return s, err
}

// lookupHost returns nil if the named host has been removed, or has been fenced off from the VM's disks. It updates
// s.fenced and s.unfenced.
func (s *state) lookupHost(r store.Reader, name string) (*atlas.Host, error) {
	fenced, err := atlas.IsStaleCopy(r, name, s.migration.Status.VirtualMachineID)
	if err != nil || fenced {
		s.fenced = true
		return nil, err
	}
	host, err := atlas.Lookup(r, atlas.Hosts, name)
	failsOver := s.vm != nil && s.vm.Spec.Failover && !s.vm.Deleting()
	if host == nil && failsOver {
		s.unfenced = name
	}
	return host, err
}

func (c *Controller) reconcile(ctx context.Context, name string) (reconcile.Result, error) {
	var s state
	err := c.Store.View(ctx, func(r store.Reader) (err error) {
		s, err = load(r, name)
		if err != nil || s.vm == nil {
			return err
		}
		// The copy can take hours, so keep checking that a reboot is safe until the guest is shut down.
		m := s.migration
		rebootAhead := active(m) && m.Status.Mode == atlasv1.MigrationCold && m.Status.Phase != atlasv1.MigrationSwitching
		if active(m) && m.Labels[atlasv1.LabelReason] == atlasv1.ReasonDrain {
			s.tooEarly = !c.Informed()
			if s.disputed, err = atlas.Disputed(r, m.Status.Source); err != nil {
				return err
			}
		}
		if !automatic(m) || !rebootAhead || s.source == nil {
			return nil
		}
		s.rebootBlocker, err = approvalWait(r, m, s.vm, s.source)
		if err == nil && s.rebootBlocker == "" && s.vm.Status.State == atlasv1.StateRunning {
			s.rebootBlocker, err = c.disruptionWait(r, s.vm, rebootAhead)
		}
		return err
	})
	switch {
	case err != nil || s.migration == nil:
		return reconcile.Result{}, err
	case s.migration.Status.Phase.Done():
		return c.collect(ctx, s.migration)
	case !active(s.migration):
		return reconcile.Result{After: waitPoll}, c.Store.Update(ctx, func(tx store.Tx) error { return c.pending(tx, name) })
	}

	if s.unfenced != "" {
		return reconcile.Result{After: errorPoll}, c.save(ctx, s, awaitFence(s))
	}
	resp := c.send(ctx, s, s.first())
	p := decide(s, resp, time.Now())
	if p.send != none {
		if p.host != "" && s.vm != nil && p.host != s.vm.Status.Host {
			// Store the VM's new host first. The write causes another reconcile, which sends the
			// request.
			return reconcile.Result{After: switchPoll}, c.save(ctx, s, p)
		}
		resp = c.send(ctx, s, p.send)
		p = decide(s, resp, time.Now())
	}
	return reconcile.Result{After: p.poll}, cmp.Or(ctx.Err(), c.save(ctx, s, p))
}

// pending starts a Pending migration, records what it waits for, or ends it.
func (c *Controller) pending(tx store.Tx, name string) error {
	s, err := load(tx, name)
	m := s.migration
	if err != nil || m == nil || m.Status.Phase != atlasv1.MigrationPending {
		return err
	}
	if reason, message := s.obsolete(); reason != "" {
		fail(&m.Status, reason, message)
		return errors.Join(atlas.Migrations.Update(tx, m), renewManifest(tx, s.vm))
	}
	var waitFor string
	if m.Labels[atlasv1.LabelReason] == atlasv1.ReasonDrain {
		vms, err := atlas.FindVMs(tx, atlas.ByHost, s.source.Name)
		if err != nil {
			return err
		}
		if countMoving(vms) >= drainConcurrency {
			waitFor = "other VMs are leaving host " + s.source.Name
		}
	}
	if waitFor == "" {
		if waitFor, err = (&starter{Controller: c, tx: tx}).start(m, s.vm, s.source); err != nil {
			return err
		}
	}
	if waitFor != "" {
		report(&m.Status, atlasv1.MigrationPending, waitFor)
	}
	return atlas.Migrations.Update(tx, m)
}

// obsolete returns why a Pending migration will never start, if so.
func (s state) obsolete() (reason, message string) {
	m, vm := s.migration, s.vm
	switch why := m.Labels[atlasv1.LabelReason]; {
	case s.cancellation() != "":
		return reasonCanceled, s.cancellation()
	case immovable(vm) != "":
		return reasonFailed, "the VM " + immovable(vm)
	case s.source == nil:
		return reasonHostLost, s.describeLoss(vm.Status.Host)
	case m.Spec.Host != "" && s.destination == nil:
		return reasonHostLost, s.describeLoss(m.Spec.Host)
	case m.Spec.Host == vm.Status.Host:
		return reasonFailed, "the VM is already on host " + m.Spec.Host
	case why == atlasv1.ReasonDrain && !s.source.Spec.Drain:
		return reasonCanceled, "the drain was stopped"
	case why == atlasv1.ReasonResize && vm.Status.ObservedGeneration == vm.Generation && atlas.IsTrue(vm.Status.Readiness, meta.ConditionReady):
		return reasonCanceled, "the VM fits on its host again"
	}
	return "", ""
}

// send calls a host.
func (c *Controller) send(ctx context.Context, s state, req request) response {
	ctx, stop := context.WithTimeout(ctx, requestTimeout)
	defer stop()
	r, id := response{to: req}, s.migration.Status.ID
	switch req {
	case none:
	case get:
		r.migration, r.err = c.Connect(s.destination).GetMigration(ctx, id)
	case create:
		r.migration, r.err = c.create(ctx, s)
	case cancel:
		r.migration, r.err = c.Connect(s.destination).CancelMigration(ctx, id)
	case abort, forceAbort:
		r.migration, r.err = c.Connect(s.destination).AbortMigration(ctx, id, req == forceAbort)
	case finish, forceFinish:
		r.migration, r.err = c.Connect(s.destination).FinishMigration(ctx, id, req == forceFinish)
	case reclaim:
		r.migration, r.err = c.Connect(s.source).AbortMigration(ctx, id, true)
	case withdraw:
		r.migration, r.err = c.Connect(s.source).WithdrawMigration(ctx, id)
	}
	return r
}

func (c *Controller) create(ctx context.Context, s state) (*metalv1.Migration, error) {
	if err := c.checkCurrent(ctx, s); err != nil {
		return nil, err
	}
	if err := c.checkKeepsServer(ctx, s); err != nil {
		return nil, err
	}
	status, source := &s.migration.Status, s.source.Status.Registration
	grant, err := c.Signer.MigrationGrant(status.ID, status.VirtualMachineID, status.Destination)
	if err != nil {
		return nil, fmt.Errorf("sign the migration grant: %w", err)
	}
	client := c.Connect(s.destination)
	m, err := client.CreateMigration(ctx, status.ID, metalv1.MigrationSpec{
		VirtualMachineID: status.VirtualMachineID,
		Source:           "https://" + netip.AddrPortFrom(source.Address, uint16(source.CoordinationPort)).String(),
		Resize:           s.resize(),
		Mode:             requestedMode(s.migration),
		ThroughputMiBps:  s.migration.Spec.ThroughputMiBps,
		Grant:            grant,
	})
	if metal.ErrorCode(err) == metalv1.CodeConflict { // an earlier request with another size may have just arrived
		if m, err := client.GetMigration(ctx, status.ID); metal.ErrorCode(err) != metalv1.CodeNotFound {
			return m, err
		}
	}
	return m, err
}

// resize returns the VM's size on the destination, or nil if the size does not change. It never
// exceeds the reservation; the VM controller applies any later change.
func (s state) resize() *metalv1.Resize {
	if s.vm == nil {
		return nil
	}
	from, _ := atlas.Reserved(s.vm, s.migration.Status.Source)
	to, _ := atlas.Reserved(s.vm, s.migration.Status.Destination)
	to.MemoryMiB = min(to.MemoryMiB, s.vm.Spec.MemoryMiB)
	if s.vm.Status.SharedDisk {
		// The destination would count the size against its own space. The VM controller grows the disk afterward.
		from.DiskMiB, to.DiskMiB = 0, 0
	}
	if to == from {
		return nil
	}
	return &metalv1.Resize{CPUMillicores: int(to.CPUMillicores), MemoryMiB: int(to.MemoryMiB), DiskMiB: to.DiskMiB}
}

// save stores a plan's status and its effects on the VM, in one transaction.
func (c *Controller) save(ctx context.Context, s state, p plan) error {
	old := s.migration.Status
	if time.Since(s.migration.UpdatedAt) < progressInterval {
		old.Progress = p.status.Progress // so that new progress alone causes no write yet
	}
	hostUnchanged := p.host == "" || s.vm == nil || p.host == s.vm.Status.Host
	if resource.EqualJSON(old, p.status) && hostUnchanged {
		return nil
	}
	return c.Store.Update(ctx, func(tx store.Tx) error {
		current, err := load(tx, s.migration.Name)
		m, vm := current.migration, current.vm
		if err != nil || m == nil || m.UID != s.migration.UID {
			return err
		}
		m.Status = p.status
		if vm != nil && vm.Status.Migration == m.Name {
			vm.Status.Host = cmp.Or(p.host, vm.Status.Host)
			if !active(m) {
				vm.Status.Migration = ""
				vm.Status.LastMigrationID = s.migration.Status.ID
				vm.Status.Reservations = slices.DeleteFunc(vm.Status.Reservations, func(r atlasv1.Reservation) bool { return r.Host != vm.Status.Host })
			}
			if err := atlas.SaveVM(tx, vm); err != nil {
				return err
			}
		}
		return atlas.Migrations.Update(tx, m)
	})
}

// collect removes a migration that has ended, once it is deleted or has expired.
func (c *Controller) collect(ctx context.Context, m *atlas.Migration) (reconcile.Result, error) {
	if meta.Protected(m.Annotations) && !m.Deleting() {
		return reconcile.Result{}, nil
	}
	if left := retention - time.Since(m.UpdatedAt); left > 0 && !m.Deleting() {
		return reconcile.Result{After: left}, nil
	}
	return reconcile.Result{}, c.Store.Update(ctx, func(tx store.Tx) error {
		if !m.Deleting() {
			_, err := tx.Delete(atlas.Migrations.Kind.Name, m.Name, m.Revision)
			return err
		}
		released := *m
		atlas.RemoveFinalizer(&released.Metadata)
		return atlas.Migrations.Update(tx, &released)
	})
}
