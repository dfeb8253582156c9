// Package controller reconciles the VMs on a host.
//
// Each pass observes a VM, calls [vm.Decide], stores the new status, performs the action and
// observes again, until nothing is left to do. Progress is judged only by observation, so a pass
// can be interrupted at any point, even by a crash, and the next one continues from there.
package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/headroom"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/vm"
)

// Name identifies the controller to the reconcile manager.
const Name = "vm"

const (
	workers                 = 8
	resyncInterval          = time.Minute
	reconcileTimeout        = 2 * time.Minute
	admitInterval           = 10 * time.Second
	maxNetworkCheckInterval = 10 * time.Minute
)

// Ports are the host subsystems that the controller drives.
type Ports struct {
	Hypervisor vm.Hypervisor
	Storage    vm.Storage
	Volumes    vm.Volumes
	Shared     vm.SharedStorage
	Failover   vm.Failover
	Images     vm.Images
	Network    vm.Network
	Guest      vm.Guest
	Console    vm.Console
	Host       vm.Host
}

// Config configures a Controller. Store, Ports and Wake are required.
type Config struct {
	Store store.Store
	Ports
	// Wake queues a VM for reconciliation.
	Wake   func(id string)
	Logger *slog.Logger
	// CheckClock is called when a running guest may have been paused since the last call. It must not block.
	CheckClock func(id string)
	// MakeWay is called before an action, to end any other use of the VM's disks that conflicts with it.
	MakeWay func(ctx context.Context, id string, a vm.Action) error
	// Exporting reports whether an export depends on the VM's top layers.
	Exporting func(id string) bool
	// UIDBase plus a VM's slot is the VM's UID.
	UIDBase int
	// DiskFault returns why guests cannot write to the host's disk, or nil. Its text must be safe to
	// show to clients.
	DiskFault func() error
	Now       func() time.Time
}

// Controller reconciles VMs.
type Controller struct {
	cfg Config

	mu       sync.Mutex
	caches   map[string]*cache
	busy     map[string]chan struct{} // locked VMs; the channel is closed on unlock
	unstored map[string]unstored
}

// New returns a Controller that is subscribed to hypervisor events.
func New(cfg Config) *Controller {
	cfg.Logger = cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler))
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	if cfg.CheckClock == nil {
		cfg.CheckClock = func(string) {}
	}
	if cfg.MakeWay == nil {
		cfg.MakeWay = func(context.Context, string, vm.Action) error { return nil }
	}
	if cfg.Exporting == nil {
		cfg.Exporting = func(string) bool { return false }
	}
	if cfg.DiskFault == nil {
		cfg.DiskFault = func() error { return nil }
	}
	c := &Controller{cfg: cfg, caches: map[string]*cache{}, busy: map[string]chan struct{}{}, unstored: map[string]unstored{}}
	cfg.Hypervisor.OnChange(cfg.Wake)
	return c
}

// Controller returns the registration for the reconcile manager. Its keys are VM IDs.
func (c *Controller) Controller() reconcile.Controller {
	return reconcile.Controller{
		Name:       Name,
		Sources:    []reconcile.Source{{Query: store.Query{Kind: vm.Records.Kind.Name}}},
		Reconciler: c,
		Workers:    workers,
		Resync:     resyncInterval,
		Timeout:    reconcileTimeout,
	}
}

// Exclusive runs f while holding the VM's lock, which excludes Reconcile and other callers. Afterward
// it queues the VM for reconciliation.
func (c *Controller) Exclusive(ctx context.Context, id string, f func(context.Context) error) error {
	for {
		release, busy := c.tryLock(id)
		if release != nil {
			defer c.cfg.Wake(id)
			defer release()
			return f(ctx)
		}
		select {
		case <-busy:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// tryLock locks a VM. If it is already locked, release is nil and busy is closed on unlock.
func (c *Controller) tryLock(id string) (release func(), busy <-chan struct{}) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if busy, ok := c.busy[id]; ok {
		return nil, busy
	}
	done := make(chan struct{})
	c.busy[id] = done
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.busy, id)
		close(done)
	}, nil
}

// maxSteps bounds a pass, so that one VM cannot monopolize a worker.
const maxSteps = 32

// Reconcile implements [reconcile.Reconciler].
func (c *Controller) Reconcile(ctx context.Context, id string) (reconcile.Result, error) {
	release, _ := c.tryLock(id)
	if release == nil {
		return reconcile.Result{After: time.Second}, nil // the lock holder also wakes the VM
	}
	defer release()
	cached := c.cacheFor(id)
	var done vm.Action
	for range maxSteps {
		r, err := vm.Load(ctx, c.cfg.Store, id)
		if errors.Is(err, vm.ErrNotFound) {
			c.dropCache(id)
			return reconcile.Result{}, nil
		}
		if err != nil {
			return reconcile.Result{}, fmt.Errorf("load VM: %w", err)
		}
		if err := c.updatePermit(ctx, r); err != nil {
			return reconcile.Result{}, c.markUnknown(ctx, r, err)
		}
		obs, err := c.observe(ctx, r, cached)
		if err != nil {
			return reconcile.Result{}, c.markUnknown(ctx, r, err)
		}
		obs.LastAction = done
		step := vm.Decide(r, obs, c.cfg.Now())
		switch err := c.updateStatus(ctx, r, step.Status); {
		case errors.Is(err, store.ErrConflict):
			continue // the spec changed concurrently
		case err != nil && !needsNoCheckpoint(step.Action, r):
			c.rememberStatus(id, explainBlocked(step, err), err)
			return reconcile.Result{}, reconcile.RetryAfter(storeRetryInterval, fmt.Errorf("store VM status: %w", err))
		}
		if step.Action == vm.DoNothing {
			return reconcile.Result{After: step.After}, nil
		}
		if step.ShutdownTimedOut {
			c.cfg.Logger.WarnContext(ctx, "guest did not shut down in time; killing it", "vm", id)
		}
		if err := c.perform(ctx, step.Action, r, obs, cached); err != nil {
			return c.handleFailure(ctx, r, obs, step.Action, err)
		}
		done = step.Action
	}
	return reconcile.Result{After: time.Millisecond}, nil
}

// handleFailure stores the failure of an action and schedules its retry.
func (c *Controller) handleFailure(ctx context.Context, r *vm.Record, obs vm.Observation, action vm.Action, cause error) (reconcile.Result, error) {
	now := c.cfg.Now()
	next := vm.StatusAfterFailure(r, obs, action, cause, now)
	after := retryDelay(action, cause, next, now)
	if err := c.recordFailure(ctx, r, next); err != nil {
		return reconcile.Result{}, reconcile.RetryAfter(max(after, storeRetryInterval), errors.Join(err, cause))
	}
	if !errors.Is(cause, image.ErrFetching) && !errors.Is(cause, vm.ErrStoragePending) {
		c.cfg.Logger.WarnContext(ctx, "VM reconciliation step failed", "vm", r.Name, "step", action.String(), "error", cause, "retry_in", after)
	}
	return reconcile.Result{}, reconcile.RetryAfter(after, fmt.Errorf("%s: %w", action, cause))
}

// markUnknown records that a VM could not be observed.
func (c *Controller) markUnknown(ctx context.Context, r *vm.Record, cause error) error {
	next := r.Status
	if !r.Deleting() {
		next.State = metalv1.StateUnknown
		next.Error = &metalv1.Fault{Code: metalv1.CodeInternal, Message: "failed to determine the state of the virtual machine; retrying"}
	}
	return errors.Join(cause, c.recordFailure(ctx, r, next))
}

// recordFailure stores the status of a failed pass, even one that timed out, unless the daemon is
// shutting down. If the record has changed, it queues another pass instead.
func (c *Controller) recordFailure(ctx context.Context, r *vm.Record, s vm.Status) error {
	if errors.Is(ctx.Err(), context.Canceled) {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 10*time.Second)
	defer cancel()
	err := c.updateStatus(ctx, r, s)
	if errors.Is(err, store.ErrConflict) {
		c.cfg.Wake(r.Name)
		return nil
	}
	return err
}

// updateStatus stores s if it differs, and updates r. It returns store.ErrConflict if r is stale.
// After any other error, [Controller.Overlay] reports s.
func (c *Controller) updateStatus(ctx context.Context, r *vm.Record, s vm.Status) error {
	if r.Status.Equal(s) {
		c.rememberStatus(r.Name, s, nil)
		return nil
	}
	leaving := r.Spec.Lock != nil && r.Spec.Lock.Role == metalv1.RoleSource
	stopping := r.Spec.Power == metalv1.PowerStopped && r.Status.Generation < r.Spec.Generation
	if r.Deleting() || leaving {
		ctx = headroom.Allow(ctx)
	} else if stopping {
		ctx = headroom.AllowPart(ctx)
	}
	oldState := r.Status.State
	changed := *r
	changed.Status = s
	err := c.cfg.Store.Update(ctx, func(tx store.Tx) error {
		updated := changed
		if err := vm.Records.Update(tx, &updated); err != nil {
			return err
		}
		*r = updated
		return nil
	})
	if !errors.Is(err, store.ErrConflict) {
		c.rememberStatus(r.Name, s, err)
	}
	if err == nil && s.State != oldState {
		c.cfg.Logger.InfoContext(ctx, "VM state changed", "vm", r.Name, "from", oldState, "to", s.State)
	}
	return err
}
