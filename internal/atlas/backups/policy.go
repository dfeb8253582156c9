package backups

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// Reasons of a policy's Ready condition, besides reasonPending.
const (
	reasonProtected   = "Protected"
	reasonUnprotected = "Unprotected"
	reasonNoVMs       = "NoVirtualMachines"
	reasonPaused      = "Paused"
)

// conditionRetentionHeld is present while a policy keeps expired backups, because the database was restored.
const conditionRetentionHeld = "RetentionHeld"

// policy is a backup policy with its spec parsed.
type policy struct {
	*atlas.BackupPolicy
	schedule schedule
	selector labels.Selector
	// tenants is the result of [Config.Tenants].
	tenants []string
}

func parsePolicy(stored *atlas.BackupPolicy, tenants []string) (*policy, error) {
	schedule, errSchedule := parseSchedule(stored.Spec.Schedule)
	selector, errSelector := labels.Parse(stored.Spec.Selector)
	if err := errors.Join(errSchedule, errSelector); err != nil {
		return nil, fmt.Errorf("parse backup policy %s: %w", stored.Name, err)
	}
	return &policy{BackupPolicy: stored, schedule: schedule, selector: selector, tenants: tenants}, nil
}

func (s *Service) loadPolicies(r store.Reader) ([]*policy, error) {
	stored, _, err := atlas.BackupPolicies.List(r, store.Query{})
	if err != nil {
		return nil, fmt.Errorf("list backup policies: %w", err)
	}
	if len(stored) == 0 {
		return nil, nil
	}
	tenants, err := s.cfg.Tenants(r)
	if err != nil {
		return nil, err
	}
	policies := make([]*policy, len(stored))
	for i := range stored {
		if policies[i], err = parsePolicy(stored[i], tenants); err != nil {
			return nil, err
		}
	}
	return policies, nil
}

func (p *policy) selects(vm *atlas.VM) bool {
	if atlasv1.BelongsToCheck(vm.Name, vm.Labels) {
		return false // its backup would outlive it, and never expire
	}
	if p.selector.Empty() {
		return !slices.Contains(p.tenants, vm.Labels[atlasv1.LabelOwner])
	}
	return p.selector.Matches(labels.Set(vm.Labels))
}

func sourcesOf(kinds ...store.Kind) (sources []reconcile.Source) {
	keys := func(e store.Event) []string {
		if e.Type == store.Modified && bytes.Contains(e.Object.Status, []byte(`"progress":`)) { // frequent, and irrelevant
			return nil
		}
		return []string{everything}
	}
	for _, kind := range kinds {
		sources = append(sources, reconcile.Source{Query: store.Query{Kind: kind.Name}, Keys: keys})
	}
	return sources
}

// plan is what a policy has found, and has to do.
type plan struct {
	*policy
	// lastSuccess maps the name of each VM that matches to the Unix time of its latest good backup, or 0.
	lastSuccess map[string]int64
	// recovered holds the results of [policy.keptAsRecovered].
	recovered []string
	// due holds the VMs to back up now.
	due []*atlas.VM
	// expiring holds the UIDs of the VMs that have expired backups.
	expiring []string
	// problems has a message for each name in unprotected.
	unprotected, problems, awaitingFirst []string
	nextAt, overdueAt                    time.Time
}

func (p *plan) add(vm *atlas.VM, all series, now time.Time) {
	if len(p.expired(all, now)) > 0 {
		p.expiring = append(p.expiring, vm.UID)
	}
	p.recovered = append(p.recovered, p.keptAsRecovered(all, now)...)
	if !p.selects(vm) {
		return
	}
	p.lastSuccess[vm.Name] = 0
	if good := all.until(now).latest(isGood); good != nil {
		p.lastSuccess[vm.Name] = good.Status.TakenAt.Unix()
	}
	if p.Spec.Paused {
		return
	}
	c := p.cover(all, now)
	hasData := isCreated(vm) && vm.Status.Restore == "" && !atlas.AwaitsRestore(&vm.Metadata)
	if c.due.After(now) {
		p.nextAt = earliest(p.nextAt, c.due.UTC())
	} else if !c.due.IsZero() && hasData {
		p.due = append(p.due, vm)
	}
	if c.problem != "" {
		p.unprotected = append(p.unprotected, vm.Name)
		p.problems = append(p.problems, fmt.Sprintf("%s (%s)", vm.Name, c.problem))
		return
	}
	p.overdueAt = earliest(p.overdueAt, c.overdueAt)
	if c.awaitsFirst {
		p.awaitingFirst = append(p.awaitingFirst, vm.Name)
	}
}

func (p *plan) status(warning string) atlasv1.VMBackupPolicyStatus {
	status := atlasv1.VMBackupPolicyStatus{VirtualMachines: int64(len(p.lastSuccess)), Unprotected: p.unprotected, NextAt: p.nextAt,
		ObservedGeneration: p.Generation, Conditions: slices.Clone(p.Status.Conditions)}
	reason, message := reasonProtected, warning
	switch {
	case p.Spec.Paused:
		reason, message = reasonPaused, "no backups are taken or deleted"
	case len(p.problems) > 0:
		reason, message = reasonUnprotected, "no recent, good backup of "+atlas.Abbreviate(p.problems, 5)
	case len(p.awaitingFirst) > 0:
		reason, message = reasonPending, "waiting for the first backup of "+atlas.Abbreviate(p.awaitingFirst, 5)
	case status.VirtualMachines == 0:
		reason, message = reasonNoVMs, "no virtual machine matches"
	}
	atlas.SetCondition(&status.Readiness, meta.ConditionReady, reason == reasonProtected || reason == reasonNoVMs, reason, message)
	if len(p.recovered) == 0 {
		atlas.RemoveCondition(&status.Readiness, conditionRetentionHeld)
		return status
	}
	advice := fmt.Sprintf("expired backups are kept, because a restore of the server may have lost their protection: %s; "+
		`check spec.retention, protect those that you need, and run "freehold annotate vm-backups --all %s-"`,
		atlas.Abbreviate(p.recovered, 3), meta.AnnotationRecovered)
	atlas.SetCondition(&status.Readiness, conditionRetentionHeld, true, conditionRetentionHeld, advice)
	return status
}

func (s *Service) loadPlans(r store.Reader) (plans []*plan, _ error) {
	policies, err := s.loadPolicies(r)
	if len(policies) == 0 {
		return nil, err
	}
	for _, p := range policies {
		plans = append(plans, &plan{policy: p, lastSuccess: map[string]int64{}})
	}
	now := time.Now()
	return plans, eachSeries(r, func(vm *atlas.VM, all series) {
		// Another server's backups are of its own copy of the VM, which may still be running.
		own := all.filter(s.keys.owns)
		for _, p := range plans {
			p.add(vm, own, now)
		}
	})
}

// eachSeries calls f with each VM that is not being deleted, and its backups.
func eachSeries(r store.Reader, f func(*atlas.VM, series)) error {
	vms, _, err := atlas.VMs.List(r, store.Query{})
	if err != nil {
		return fmt.Errorf("list VMs: %w", err)
	}
	for _, vm := range slices.DeleteFunc(vms, (*atlas.VM).Deleting) {
		all, err := loadSeries(r, vm.UID)
		if err != nil {
			return err
		}
		f(vm, all)
	}
	return nil
}

func (s *Service) reconcilePolicies(ctx context.Context, _ string) (reconcile.Result, error) {
	plans, err := view(ctx, s.cfg.Store, s.loadPlans)
	if err != nil {
		return reconcile.Result{}, err
	}
	s.updateMetrics(plans)
	if len(plans) == 0 {
		return reconcile.Result{}, nil
	}
	next := time.Now().Add(time.Hour) // in case the clock is set
	for _, p := range plans {
		err = errors.Join(err, s.carryOut(ctx, p))
		next = earliest(next, earliest(p.nextAt, p.overdueAt))
	}
	return reconcile.Result{After: max(time.Until(next), time.Millisecond)}, err
}

func (s *Service) carryOut(ctx context.Context, p *plan) error {
	for _, uid := range p.expiring {
		s.wake(seriesController, uid)
	}
	status := p.status(s.cfg.Warning)
	if len(p.due) == 0 && resource.EqualJSON(status, p.Status) {
		return nil
	}
	return s.cfg.Store.Update(ctx, func(tx store.Tx) error {
		latest, err := atlas.Lookup(tx, atlas.BackupPolicies, p.Name)
		if latest == nil || latest.Revision != p.Revision { // the change causes another reconcile
			return err
		}
		for _, vm := range p.due {
			b := &atlas.Backup{Finalizers: []string{atlasv1.Finalizer}}
			b.Status.Policy = p.Name
			bind(b, vm)
			if b.Name, err = atlas.GenerateName(tx, atlas.Backups.Kind, vm.Name, time.Now()); err != nil {
				return err
			}
			if err := atlas.Backups.Create(tx, b); err != nil {
				return fmt.Errorf("create backup %s: %w", b.Name, err)
			}
		}
		latest.Status = status
		return atlas.BackupPolicies.Update(tx, latest)
	})
}
