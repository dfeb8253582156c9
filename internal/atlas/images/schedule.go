package images

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	minInterval          = time.Minute
	defaultKeep, maxKeep = 7, 1000
	// retryInterval is the longest wait for the next snapshot after one has failed.
	retryInterval = time.Hour
)

// ValidateSchedule checks the snapshot schedule of a VM, which may be nil.
func ValidateSchedule(s *atlasv1.SnapshotSchedule, path *field.Path) (errs field.ErrorList) {
	if s == nil {
		return nil
	}
	if d, err := time.ParseDuration(s.Interval); err != nil || d < minInterval {
		errs = append(errs, field.Invalid(path.Child("interval"), resource.Truncate(s.Interval), "must be a duration of at least 1m, such as 24h"))
	}
	if s.Keep < 0 || s.Keep > maxKeep {
		errs = append(errs, field.Invalid(path.Child("keep"), s.Keep, fmt.Sprintf("must be between 1 and %d", maxKeep)))
	}
	return errs
}

var scheduled = labels.Set{atlasv1.LabelReason: atlasv1.ReasonSchedule}

func scheduleSources() []reconcile.Source {
	return []reconcile.Source{
		{Query: store.Query{Kind: atlas.VMs.Kind.Name}, Keys: func(e store.Event) []string {
			if !bytes.Contains(e.Object.Spec, []byte(`"snapshots"`)) { // most VMs have no schedule
				return nil
			}
			return []string{e.Object.Name}
		}},
		{Query: store.Query{Kind: atlas.Snapshots.Kind.Name, Selector: scheduled.AsSelector()}, Keys: func(e store.Event) []string {
			return atlas.Snapshots.Kind.Indexes[atlas.ByVM](e.Object)
		}},
	}
}

// plan is what a schedule has to do.
type plan struct {
	// due is when to take the next snapshot. It is zero while the VM is not on a host or a snapshot is in progress.
	due   time.Time
	prune []*atlas.Snapshot
	// held is set if there would be snapshots to prune, but the schedule may be out of date.
	held bool
}

// planSchedule decides when to take the next snapshot of vm, which must have a schedule, and which
// ones to prune. snapshots may include those of an earlier VM with the same name; they are ignored.
func planSchedule(vm *atlas.VM, snapshots []*atlas.Snapshot) (p plan) {
	interval, err := time.ParseDuration(vm.Spec.Snapshots.Interval)
	if err != nil || vm.Deleting() {
		return plan{}
	}
	snapshots = slices.DeleteFunc(slices.Clone(snapshots), func(s *atlas.Snapshot) bool {
		return s.Deleting() || s.Status.VirtualMachineUID != vm.UID
	})
	slices.SortFunc(snapshots, func(a, b *atlas.Snapshot) int { return b.CreatedAt.Compare(a.CreatedAt) })

	p.due = vm.CreatedAt.Add(interval)
	if len(snapshots) > 0 {
		p.due = snapshots[0].CreatedAt.Add(interval)
	}
	keep := cmp.Or(vm.Spec.Snapshots.Keep, defaultKeep)
	wait := vm.Status.ID == ""
	for i, s := range snapshots {
		switch {
		case exemptFromRetention(s) && (isStored(s) || i > 0): // kept, and not counted
		case isStored(s):
			keep--
			if keep < 0 {
				p.prune = append(p.prune, s)
			}
		case !isStalled(s.Status.Readiness):
			wait = true
		case i == 0: // the newest snapshot failed; keep it so that the user can see why
			p.due = s.CreatedAt.Add(min(interval, retryInterval))
		default:
			p.prune = append(p.prune, s)
		}
	}
	if wait {
		p.due = time.Time{}
	}
	return p
}

func exemptFromRetention(s *atlas.Snapshot) bool {
	return meta.Protected(s.Annotations) || s.Annotations[meta.AnnotationRecovered] == "true"
}

func scheduledOf(vm *atlas.VM) store.Query {
	return store.Query{Kind: atlas.Snapshots.Kind.Name, Index: atlas.ByVM, Value: vm.Name, Selector: scheduled.AsSelector()}
}

// KeepScheduled exempts the stored snapshots of the schedule of vm from retention. It is for a database
// that may have lost their protection, a VM that uses them, or a longer retention.
func KeepScheduled(tx store.Tx, vm *atlas.VM) error {
	list, err := tx.List(scheduledOf(vm))
	if err != nil {
		return fmt.Errorf("list the snapshots of VM %s: %w", vm.Name, err)
	}
	for _, object := range list.Objects {
		s, err := atlas.Snapshots.Decode(object)
		if err != nil || !isStored(s) || exemptFromRetention(s) { // What cannot be decoded is not pruned either.
			continue
		}
		s.Annotations = labels.Merge(s.Annotations, labels.Set{meta.AnnotationRecovered: "true"})
		if err := atlas.Snapshots.Update(tx, s); err != nil {
			return fmt.Errorf("keep snapshot %s: %w", s.Name, err)
		}
	}
	return nil
}

// planFor returns the plan of vm, which does not prune snapshots that are in use.
func planFor(r store.Reader, vm *atlas.VM) (plan, error) {
	if vm.Spec.Snapshots == nil {
		return plan{}, nil
	}
	snapshots, _, err := atlas.Snapshots.List(r, scheduledOf(vm))
	if err != nil {
		return plan{}, fmt.Errorf("list the snapshots of VM %s: %w", vm.Name, err)
	}
	p := planSchedule(vm, snapshots)
	p.prune = slices.DeleteFunc(p.prune, func(s *atlas.Snapshot) bool {
		users, failure := usersOf(r, "snapshot", s.Name)
		err = cmp.Or(err, failure)
		return len(users) > 0
	})
	return p, err
}

// Pruned lists the stored snapshots that the schedule of vm would delete now. vm need not be stored.
func Pruned(r store.Reader, vm *atlas.VM) (list []meta.Consequence, _ error) {
	p, err := planFor(r, vm)
	for _, s := range p.prune {
		if isStored(s) {
			list = append(list, meta.Consequence{Effect: meta.EffectDelete, Kind: "VMSnapshot", Name: s.Name, Message: "it exceeds spec.snapshots.keep"})
		}
	}
	return list, err
}

// loadPlan returns the named VM and its plan, which prunes nothing while the VM may be out of date.
func (s *Service) loadPlan(r store.Reader, name string) (*atlas.VM, plan, error) {
	vm, err := atlas.Lookup(r, atlas.VMs, name)
	if vm == nil {
		return nil, plan{}, err
	}
	p, err := planFor(r, vm)
	if len(p.prune) > 0 && s.cfg.Hold != nil && s.cfg.Hold(vm) != "" {
		p.prune = nil
		p.held = true
	}
	return vm, p, err
}

func (p plan) isDue(now time.Time) bool { return !p.due.IsZero() && !now.Before(p.due) }

func (s *Service) reconcileSchedule(ctx context.Context, name string) (reconcile.Result, error) {
	now := time.Now()
	var p plan
	err := s.cfg.Store.View(ctx, func(r store.Reader) (err error) {
		_, p, err = s.loadPlan(r, name)
		return err
	})
	if err != nil {
		return reconcile.Result{}, err
	}
	if !p.isDue(now) && p.held {
		return reconcile.Result{After: recheckInterval}, nil
	}
	if !p.isDue(now) && len(p.prune) == 0 {
		return reconcile.Result{After: max(0, p.due.Sub(now))}, nil
	}
	return reconcile.Result{After: pollInterval}, s.cfg.Store.Update(ctx, func(tx store.Tx) error {
		vm, p, err := s.loadPlan(tx, name)
		if err != nil {
			return err
		}
		for _, old := range p.prune {
			if _, err := tx.Delete(atlas.Snapshots.Kind.Name, old.Name, 0); err != nil {
				return err
			}
		}
		if !p.isDue(now) {
			return nil
		}
		snapshot := &atlas.Snapshot{Spec: atlasv1.VMSnapshotSpec{VirtualMachine: name}, Status: newSnapshotStatus(vm)}
		snapshot.Labels = labels.Merge(scheduled, nil)
		snapshot.Finalizers = []string{atlasv1.Finalizer}
		if snapshot.Name, err = snapshotName(tx, name, now); err != nil {
			return err
		}
		return atlas.Snapshots.Create(tx, snapshot)
	})
}
