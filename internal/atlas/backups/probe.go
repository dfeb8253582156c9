package backups

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	probeInterval, probeRetry = 30 * time.Second, 5 * time.Second
	probeTimeout              = 15 * time.Second
	// probePatience is how long probes may fail before the backups report it.
	probePatience = 20 * time.Second
)

// prober keeps backups from being ready while the blob store does not respond.
type prober struct {
	*Service
	failingSince time.Time
	// cleared is set if no backup has conditionStoreUnreachable.
	cleared bool
	// seriesCount is the length of the last listing.
	seriesCount int
}

func (s *Service) probeController() reconcile.Controller {
	ifAdded := func(e store.Event) []string {
		if e.Type != store.Added {
			return nil
		}
		return []string{everything}
	}
	p := &prober{Service: s}
	return reconcile.Controller{
		Name: "atlas-backup-probe", Reconciler: reconcile.Func(p.probe), BackoffMax: probeInterval,
		Sources: []reconcile.Source{{Query: store.Query{Kind: atlas.Backups.Kind.Name}, Keys: ifAdded}},
	}
}

func hasBackups(r store.Reader) (bool, error) {
	list, err := r.List(store.Query{Kind: atlas.Backups.Kind.Name, Limit: 1})
	if err != nil {
		return false, fmt.Errorf("list backups: %w", err)
	}
	return list.Total > 0, nil
}

func (p *prober) probe(ctx context.Context, _ string) (reconcile.Result, error) {
	if needed, err := view(ctx, p.cfg.Store, hasBackups); !needed {
		return reconcile.Result{}, err
	}
	began := time.Now()
	call, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	uids, outage := p.keys.own.Series(call)
	if outage == nil {
		if len(uids) < p.seriesCount { // a file system that has been unmounted looks empty
			p.wake(discoveryController, everything)
		}
		p.seriesCount = len(uids)
		p.failingSince = time.Time{}
	} else {
		p.failingSince = cmp.Or(p.failingSince, began)
	}
	if outage != nil && time.Since(p.failingSince) < probePatience {
		return reconcile.Result{After: probeRetry}, nil
	}
	return reconcile.Result{After: probeInterval}, p.report(ctx, outage)
}

// report marks the stored backups with outage, or unmarks all if that is nil.
func (p *prober) report(ctx context.Context, outage error) error {
	if outage == nil && p.cleared {
		return nil
	}
	p.cleared = false
	all, err := view(ctx, p.cfg.Store, listRecords)
	if err != nil {
		return err
	}
	for _, b := range all {
		unreachable := outage != nil && isGood(b)
		if unreachable == isUnreachable(b) {
			continue
		}
		err := p.edit(ctx, b, func(b *atlas.Backup) {
			if unreachable {
				atlas.SetCondition(&b.Status.Readiness, conditionStoreUnreachable, true, reasonRetrying, "cannot reach the blob store: "+outage.Error())
			} else {
				atlas.RemoveCondition(&b.Status.Readiness, conditionStoreUnreachable)
			}
			updateReady(b)
		})
		if ignoreDeleted(err) != nil {
			return fmt.Errorf("update backup %s: %w", b.Name, err)
		}
	}
	p.cleared = outage == nil
	return nil
}

func isUnreachable(b *atlas.Backup) bool {
	return atlas.IsTrue(b.Status.Readiness, conditionStoreUnreachable)
}
