// Package probe observes machines through their Talos API.
//
// Inputs: a machine object, the machine's responses, and its node group's desired configuration.
//
// Outputs: the address of a machine whose hardware is found elsewhere, and the machine's status,
// with two exceptions. The tenant controller owns the stage, ready and lastError fields while it
// removes or upgrades the machine, and package status owns the Ready condition and
// observedGeneration of a bound machine. It also sets apiServerError, nodeRegistered and
// nodeUnreachable. A reboot resets them.
package probe

import (
	"context"
	"errors"
	"log/slog"
	"reflect"
	"sync"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// fastPeriod is how long after its last change an unsettled machine is probed at the fast rate.
	fastPeriod = 5 * time.Minute
	// fullInterval is the longest time between full observations.
	fullInterval = 2 * time.Minute
)

// Prober is a reconciler keyed by machine name. It keeps a connection to each reachable machine and
// watches it, so that most changes show immediately; polling finds the rest. All exported fields
// are required.
type Prober struct {
	Store  store.Store
	Access *access.Cache
	Logger *slog.Logger
	Timing cluster.Timing
	// Wake queues an immediate reconcile of a machine.
	Wake func(machine string)

	watches  sync.WaitGroup
	sessions sync.Map // machine name to *session
	occupied sync.Map // machine name to its address, if an unexpected machine responds there
}

// Close closes all connections and waits for the watches. Call it after the last Reconcile.
func (p *Prober) Close() {
	for name := range p.sessions.Range {
		p.forget(name.(string))
	}
	p.watches.Wait()
}

// Reconcile probes a machine if a probe is due, and stores its status if that changed.
func (p *Prober) Reconcile(ctx context.Context, name string) (reconcile.Result, error) {
	after, err := p.reconcile(ctx, name)
	if errors.Is(err, store.ErrNotFound) {
		p.forget(name)
		return reconcile.Result{}, nil
	}
	return reconcile.Result{After: after}, err
}

func (p *Prober) reconcile(ctx context.Context, name string) (time.Duration, error) {
	m, err := cluster.LoadMachine(ctx, p.Store, name)
	if err != nil {
		return 0, err
	}
	s := p.session(m)
	if wait := time.Until(s.due); wait > 0 && m.Revision == s.revision && !s.notified() {
		return wait, nil // Our own write triggered this reconcile.
	}
	start := time.Now()
	out := p.probe(ctx, m, s)
	if errors.Is(out.err, errNoCredentials) && m.Status.Role != "" && time.Since(s.due) < p.Timing.UnreachableAfter {
		// The machine was not contacted. Keep its status while a server that has just started loads the secrets.
		return p.Timing.NextProbe(true, 0), nil
	}
	out.installing = p.installing(ctx, m, out.err)
	if ctx.Err() != nil {
		return 0, ctx.Err()
	}
	now := time.Now()
	accepted := out.observed != nil && m.Annotations[cloudv1.AnnotationAcceptHardware] != ""
	if accepted || !reflect.DeepEqual(m.Status, nextStatus(m, out, now, p.Timing.UnreachableAfter)) {
		s.changed = now
		err = p.Store.Update(ctx, func(tx store.Tx) (err error) {
			m, err = cloud.Machines.Get(tx, name)
			if err != nil || keyOf(m) != s.key {
				return err
			}
			m.Status = nextStatus(m, out, now, p.Timing.UnreachableAfter)
			if accepted {
				delete(m.Annotations, cloudv1.AnnotationAcceptHardware)
			}
			return cloud.Machines.Update(tx, m)
		})
		if err != nil {
			return 0, err
		}
	}
	if err := p.follow(ctx, m, s, out.err); err != nil {
		return 0, err
	}
	wait := interval(p.Timing, m, s.changed, now, now.Sub(start))
	s.revision = m.Revision
	s.due = now.Add(wait)
	return wait, nil
}

// interval returns the delay until the next probe of m, given when its status last changed and
// how long the last probe took.
func interval(t cluster.Timing, m *cloud.Machine, changed, now time.Time, took time.Duration) time.Duration {
	settled := m.Status.Maintenance
	if cloud.Assigned(m) {
		settled = m.Status.Stage == cloudv1.StageReady
	}
	fast := (!settled || !m.Status.Connected) && now.Sub(changed) < fastPeriod
	wait := t.NextProbe(fast, took)
	if since := m.Status.DisconnectedAt; since != nil && m.Status.Ready {
		// Probe again when the grace period ends.
		graceLeft := since.Add(t.UnreachableAfter).Sub(now)
		wait = max(cluster.Immediately, min(wait, graceLeft))
	}
	return wait
}
