package addons

import (
	"context"
	"fmt"
	"slices"
	"time"

	"freehold.dev/freehold/internal/cloud/addon"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
)

// deletions divides the obsolete objects of a release that still exist, and belong to no other add-on.
type deletions struct {
	// webhooks wait for nothing, because a broken one can block every other change.
	webhooks []located
	others   []located
	kept     []addon.Ref
}

// pruning is how far the deletion of obsolete objects got in a pass.
type pruning struct {
	kept []string
	// waiting says what remains to be deleted, if anything.
	waiting string
	err     error
}

// beginRemoval replaces r with a revision that has no objects.
func (p *pass) beginRemoval(ctx context.Context, r *release) progress {
	if r.removing() {
		return progress{name: r.name, release: r}
	}
	next := r.next("", nil, time.Now())
	// An add-on that returns to its data must not initialize that again.
	next.Installed = r.Installed && next.KeepSecrets
	// A removal that cannot proceed leaves the release as it is, so that undoing it renders nothing again.
	plan, err := p.planDeletions(ctx, next)
	if err != nil {
		return progress{name: r.name, err: err}
	}
	if err := p.deleteAll(ctx, r.name, plan.webhooks); err != nil {
		return progress{name: r.name, err: err}
	}
	if reason := p.reasonToWait(next, plan); reason != "" {
		return progress{name: r.name, waiting: reason}
	}
	if err := p.save(ctx, next); err != nil {
		return progress{name: r.name, err: err}
	}
	return progress{name: r.name, release: next}
}

// prune deletes the obsolete objects of r, and then r itself if it has no objects left.
func (p *pass) prune(ctx context.Context, r *release) pruning {
	plan, err := p.planDeletions(ctx, r)
	if err != nil {
		return pruning{err: err}
	}
	result := pruning{waiting: p.reasonToWait(r, plan)}
	for _, ref := range plan.kept {
		result.kept = append(result.kept, shorten(ref.String()))
	}
	switch {
	case len(plan.webhooks) > 0:
		result.waiting = "deleting " + plan.webhooks[0].String()
		result.err = p.deleteAll(ctx, r.name, plan.webhooks)
	case result.waiting != "":
	case len(plan.others) > 0:
		result.waiting = "deleting " + plan.others[0].String()
		result.err = p.deleteAll(ctx, r.name, plan.others)
	case len(plan.kept) == 0 && r.removing():
		result.err = p.deleteRelease(ctx, r)
	case len(plan.kept) < len(r.Obsolete) && (r.Applied || r.removing()):
		r.Obsolete = plan.kept
		result.err = p.save(ctx, r)
	}
	return result
}

// reasonToWait returns why plan.others must not be deleted yet, or "".
func (p *pass) reasonToWait(r *release, plan deletions) string {
	switch {
	case len(plan.others) == 0:
		return ""
	case !r.removing() && !r.WasHealthy:
		return fmt.Sprintf("not deleting %s until the new version is healthy", plan.others[len(plan.others)-1].Ref)
	case p.unknown != "":
		return fmt.Sprintf("not deleting %s until it is known whether add-on %s needs it", plan.others[0].Ref, p.unknown)
	}
	return ""
}

// planDeletions decides about the obsolete objects of r. It returns a [finalError] if the cluster still depends on them.
func (p *pass) planDeletions(ctx context.Context, r *release) (plan deletions, _ error) {
	var obsolete []located
	var data *dataOwners
	for _, ref := range r.Obsolete {
		o, err := p.locate(ctx, ref)
		if err != nil {
			return deletions{}, err
		}
		_, owned := p.owners[keyOf(o.Ref)]
		if owned || p.unserved[keyOf(o.Ref)] || o.live == nil {
			continue
		}
		obsolete = append(obsolete, o)
		if alwaysKept(o, r.KeepSecrets) {
			plan.kept = append(plan.kept, o.Ref)
			continue
		}
		if data == nil {
			if data, err = p.findDataOwners(ctx); err != nil {
				return deletions{}, err
			}
		}
		switch {
		case o.Is("CSIDriver.storage.k8s.io") && data.drivers[o.Name] != "":
			return deletions{}, volumeInUse(o.Ref, data.drivers[o.Name])
		case data.uids[o.live.uid]:
			plan.kept = append(plan.kept, o.Ref)
		case o.IsWebhook():
			plan.webhooks = append(plan.webhooks, o)
		default:
			plan.others = append(plan.others, o)
		}
	}
	mayBeOperator := func(o located) bool {
		runningPod := o.Is(addon.KindPod) && !o.live.ended
		return runningPod || o.Is(addon.KindDaemonSet, addon.KindDeployment, addon.KindReplicaSet, addon.KindStatefulSet)
	}
	workloads := cluster.Filter(plan.others, mayBeOperator)
	if len(workloads) == 0 {
		return plan, nil
	}
	if err := p.checkNoDependents(ctx, obsolete, data); err != nil {
		return deletions{}, err
	}
	return plan, p.checkNoProvisioner(ctx, workloads, data)
}

// alwaysKept reports whether deleting o could destroy data, or something that the add-on did not create.
func alwaysKept(o located, keepSecrets bool) bool {
	holdsData := o.Is(addon.KindNamespace, addon.KindCRD, addon.KindClaim, "PersistentVolume")
	// An operator adds a finalizer in order to destroy what the resource stands for.
	triggersCleanup := o.IsCustom() && o.live.hasFinalizers
	unlocksData := keepSecrets && o.Is(addon.KindSecret)
	return holdsData || triggersCleanup || unlocksData || o.live.protected || o.live.adopted
}

func (p *pass) deleteRelease(ctx context.Context, r *release) error {
	if err := p.checkWritable(); err != nil {
		return err
	}
	p.releaseWatch.stale.Store(true)
	if err := p.delete(ctx, r.path(), r.secretVersion); err != nil {
		return fmt.Errorf("delete the release: %w", err)
	}
	return nil
}

// deleteAll deletes objects in reverse order. Only the next pass can tell that they are gone.
func (p *pass) deleteAll(ctx context.Context, name string, objects []located) error {
	if err := p.checkWritable(); err != nil {
		return err
	}
	for _, o := range slices.Backward(objects) {
		if o.live.deleting {
			continue
		}
		o.watch.stale.Store(true)
		if err := p.delete(ctx, o.path, o.live.version); err != nil {
			return fmt.Errorf("delete %s: %w", o.Ref, err)
		}
		p.logger.InfoContext(ctx, "deleted object of add-on", "addon", name, "object", shorten(o.String()))
	}
	return nil
}
