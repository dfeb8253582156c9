package cloudprovider

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// passInterval and passBurst limit the work that a tenant can cause.
	passInterval = time.Second
	passBurst    = 10
	// bytesPerPass is the size of lists that counts as one more pass.
	bytesPerPass = 1 << 20
	passTimeout  = time.Minute
	// resync is the longest time between passes, and maxRetry the longest after an error.
	resync   = 10 * time.Minute
	maxRetry = 15 * time.Second
	// errorGrace is how long passes may fail before the tenant reports it.
	errorGrace = 45 * time.Second
	// clientLifetime is short enough for a client's certificate to outlast its last watch.
	clientLifetime = 30 * time.Minute
)

// worker runs one controller for one tenant.
type worker struct {
	request
	runner     *Runner
	controller Controller
	woken      chan struct{}

	client       *kubeprobe.Client
	connectedAt  time.Time
	rotation     string // the tenant's rotation and its phase when client got its credentials
	failingSince time.Time
	// observed and recorded are those of the last pass; see [Pass].
	observed map[string]time.Time
	recorded map[event]time.Time
}

func (w *worker) wake() {
	select {
	case w.woken <- struct{}{}:
	default:
	}
}

func (w *worker) run(ctx context.Context) {
	defer w.disconnect()
	limiter := rate.NewLimiter(rate.Every(passInterval), passBurst)
	for limiter.Wait(ctx) == nil {
		p := &Pass{earlier: w.observed, observed: map[string]time.Time{}}
		err := panics.Catch(func() error { return w.sync(ctx, p) })
		if ctx.Err() != nil {
			return
		}
		if err := w.report(ctx, p, err); err != nil {
			w.runner.Logger.DebugContext(ctx, "cannot update the tenant's condition", "tenant", w.tenant, "error", err)
			p.After(maxRetry)
		}
		for range p.listedBytes / bytesPerPass {
			limiter.Reserve()
		}
		w.await(ctx, p)
	}
}

// errSuspended means that the tenant's API is not expected to serve, or cannot be relied on.
var errSuspended = errors.New("the tenant is not running")

func (w *worker) sync(ctx context.Context, p *Pass) error {
	ctx, cancel := context.WithTimeout(ctx, passTimeout)
	defer cancel()
	if err := p.load(ctx, w.runner.Store, w.tenant); err != nil {
		return fmt.Errorf("read the tenant: %w", err)
	}
	connected := slices.ContainsFunc(p.ControlPlane(), func(m *cloud.Machine) bool { return m.Status.Connected })
	mayServe := p.Tenant.Status.APIReady || (connected && p.Bootstrap.Done)
	if !mayServe || !servable(p.Snapshot, w.uid) {
		w.observed = nil
		return errSuspended
	}
	var rotation string
	if r := p.Tenant.Status.Rotation; r != nil {
		rotation = r.ID + "/" + string(r.Phase)
	}
	if w.client == nil || time.Since(w.connectedAt) > clientLifetime || rotation != w.rotation {
		w.disconnect()
		client, err := w.runner.Connect(ctx, p.Snapshot)
		if err != nil {
			return fmt.Errorf("connect to Kubernetes: %w", err)
		}
		client.Close()
		w.client = client.Multiplexed()
		w.connectedAt = time.Now()
		w.rotation = rotation
	}
	p.client = w.client
	err := w.controller.Sync(ctx, p)
	if err != nil && len(p.observed) < len(w.observed) {
		p.observed = w.observed // The pass may have ended before it could see that they persist.
	}
	w.observed = p.observed
	w.recorded = p.recordEvents(ctx, w.recorded)
	return err
}

func (w *worker) disconnect() {
	if w.client != nil {
		w.client.Close()
		w.client = nil
	}
}

// report stores the outcome of a pass in the tenant's condition, and schedules the retry of a failure.
func (w *worker) report(ctx context.Context, p *Pass, failure error) error {
	if panicked := panics.From(failure); panicked != nil {
		w.runner.Logger.ErrorContext(ctx, "controller panicked", "tenant", w.tenant, "panic", fmt.Sprint(panicked.Value), "stack", panicked.Stack)
		failure = errors.New(cluster.PanicMessage)
	}
	if failure == nil {
		w.failingSince = time.Time{}
	} else if !w.noteFailure(ctx, p, failure) {
		return nil
	}
	condition := p.condition(w.controller.Condition)
	stored := p.Tenant.Status.Conditions
	if slices.Equal(stored, cluster.WithConditions(stored, time.Now(), condition)) {
		return nil
	}
	return cluster.Update(ctx, w.runner.Store, p.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		status := &current.Tenant.Status
		status.Conditions = cluster.WithConditions(status.Conditions, time.Now(), condition)
		return cloud.Tenants.Update(tx, current.Tenant)
	})
}

// noteFailure reports whether the failure belongs in the tenant's condition. An API that is down has its own.
func (w *worker) noteFailure(ctx context.Context, p *Pass, failure error) bool {
	if kubeprobe.Code(failure)/100 != 4 {
		w.disconnect() // Another API server may work.
	}
	if errors.Is(failure, errSuspended) {
		w.failingSince = time.Time{}
		return false
	}
	w.runner.Logger.DebugContext(ctx, "pass failed", "tenant", w.tenant, "condition", w.controller.Condition, "error", Sanitize(failure.Error()))
	if p.Snapshot == nil || !p.Tenant.Status.APIReady {
		w.failingSince = time.Time{}
		p.After(maxRetry)
		return false
	}
	w.failingSince = cmp.Or(w.failingSince, time.Now())
	failing := time.Since(w.failingSince)
	p.After(min(max(failing, passInterval), maxRetry))
	p.Fail("%s", failure)
	return failing >= errorGrace
}

// await blocks until the next pass is due.
func (w *worker) await(ctx context.Context, p *Pass) {
	ctx, cancel := context.WithTimeout(ctx, reconcile.Sooner(p.after, resync))
	var watching sync.WaitGroup
	var broken atomic.Bool
	if w.client != nil {
		for _, path := range p.watches {
			watching.Go(func() {
				defer cancel()
				if p.client.AwaitEvent(ctx, path) != nil && ctx.Err() == nil {
					broken.Store(true)
				}
			})
		}
	}
	select {
	case <-ctx.Done():
	case <-w.woken:
	}
	cancel()
	watching.Wait()
	if broken.Load() {
		w.disconnect()
	}
}
