package addons

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"freehold.dev/freehold/internal/cloud/addon"
)

var errDeleting = errors.New("deleting")

// beginRemoval replaces r with a revision that has no objects.
func (p *pass) beginRemoval(ctx context.Context, r *release) progress {
	if r.Spec == "" {
		return progress{name: r.name, release: r, applied: true}
	}
	next := r.next("", nil, time.Now())
	next.KeepSecrets = slices.ContainsFunc(next.Obsolete, func(ref addon.Ref) bool {
		return ref.Is(addon.KindClaim, addon.KindStatefulSet) || ref.IsCustom()
	})
	// An add-on that returns to its data must not initialize that again.
	next.Installed = r.Installed && next.KeepSecrets
	// A removal that cannot proceed leaves the release as it is, so that undoing it changes nothing.
	_, _, err := p.planDeletions(ctx, next)
	if err == nil {
		err = p.save(ctx, next)
	}
	if err != nil {
		return progress{name: r.name, err: err}
	}
	return progress{name: r.name, release: next, applied: true}
}

// prune deletes the obsolete objects of r, and returns those that it keeps. It returns an error until
// the others are gone. It deletes a release that has no objects left.
func (p *pass) prune(ctx context.Context, r *release) (names []string, _ error) {
	doomed, kept, err := p.planDeletions(ctx, r)
	if err != nil {
		return nil, err
	}
	for _, ref := range kept {
		names = append(names, clip(shorten(ref.String())))
	}
	switch {
	case len(doomed) > 0:
		return names, p.deleteAll(ctx, r.name, doomed)
	case len(kept) == 0 && r.Spec == "":
		if err := p.checkWritable(); err != nil {
			return nil, err
		}
		p.releaseWatch.stale.Store(true)
		return nil, p.delete(ctx, r.path(), r.secretVersion)
	case len(kept) < len(r.Obsolete):
		r.Obsolete = kept
		return names, p.save(ctx, r)
	}
	return names, nil
}

// planDeletions divides the obsolete objects of r that still exist, and belong to no other add-on.
func (p *pass) planDeletions(ctx context.Context, r *release) (doomed []located, kept []addon.Ref, _ error) {
	var data *dataOwners
	for _, ref := range r.Obsolete {
		o, err := p.locate(ctx, ref)
		if err != nil {
			return nil, nil, err
		}
		if _, wanted := p.owners[keyOf(o.Ref)]; wanted || o.live == nil {
			continue
		}
		if alwaysKept(o, r.KeepSecrets) {
			kept = append(kept, o.Ref)
			continue
		}
		if data == nil {
			if data, err = p.findDataOwners(ctx); err != nil {
				return nil, nil, err
			}
		}
		switch volume := data.drivers[o.Name]; {
		case volume != "" && o.Is("CSIDriver.storage.k8s.io"):
			return nil, nil, finalError{fmt.Errorf("cannot remove %s while PersistentVolume %s uses it; delete its volumes, or undo the change", o.Ref, volume)}
		case data.uids[o.live.uid]:
			kept = append(kept, o.Ref)
		default:
			doomed = append(doomed, o)
		}
	}
	if len(doomed) > 0 && p.unknown != "" {
		return nil, nil, fmt.Errorf("not deleting %s until it is known whether add-on %s needs it", doomed[0].Ref, p.unknown)
	}
	return doomed, kept, nil
}

// alwaysKept reports whether deleting o could destroy data, or something that the add-on did not create.
func alwaysKept(o located, keepSecrets bool) bool {
	holdsData := o.Is(addon.KindNamespace, addon.KindCRD, addon.KindClaim, "PersistentVolume")
	// An operator adds a finalizer in order to destroy what the resource stands for.
	triggersCleanup := o.IsCustom() && o.live.hasFinalizers
	unlocksData := keepSecrets && o.Is(addon.KindSecret)
	return holdsData || triggersCleanup || unlocksData || o.live.protected || o.live.adopted
}

// dataOwners lists the objects on which volumes depend.
type dataOwners struct {
	// uids are the objects whose deletion the garbage collector could extend to a volume.
	uids map[string]bool
	// drivers maps each CSI driver that is in use to one of its volumes.
	drivers map[string]string
}

func (k *kube) findDataOwners(ctx context.Context) (*dataOwners, error) {
	owners := &dataOwners{uids: map[string]bool{}, drivers: map[string]string{}}
	for _, path := range []string{"/api/v1/persistentvolumeclaims", "/api/v1/persistentvolumes", "/api/v1/namespaces", "/apis/apps/v1/statefulsets"} {
		var dependents list[struct {
			Metadata struct {
				Name            string
				OwnerReferences [8]struct{ UID string }
			}
			Spec struct{ CSI struct{ Driver string } }
		}]
		if err := k.get(ctx, path, &dependents); err != nil {
			return nil, fmt.Errorf("check which objects own volumes: %w", err)
		}
		for _, o := range dependents.Items {
			owners.drivers[o.Spec.CSI.Driver] = o.Metadata.Name
			for _, owner := range o.Metadata.OwnerReferences {
				owners.uids[owner.UID] = true
			}
		}
	}
	return owners, nil
}

// deleteAll deletes objects in reverse order. It always returns an error, because only the next pass
// can tell that they are gone.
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
			return fmt.Errorf("%w %s: %w", errDeleting, o.Ref, err)
		}
		p.logger.InfoContext(ctx, "deleted object of add-on", "addon", name, "object", shorten(o.String()))
	}
	return fmt.Errorf("%w %s", errDeleting, objects[0].Ref)
}
