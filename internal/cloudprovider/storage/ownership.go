package storage

import (
	"context"
	"fmt"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloudprovider"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// Guard makes d refuse to delete a volume that a tenant's claim uses, and list the volumes that a
// deleted tenant leaves. It returns d.
func Guard(d *resource.Definition[atlasv1.VolumeSpec, atlasv1.VolumeStatus]) resource.Kind {
	beforeDelete, cascade := d.BeforeDelete, d.Cascade
	d.BeforeDelete = func(ctx context.Context, c *resource.Change[atlasv1.VolumeSpec, atlasv1.VolumeStatus]) error {
		if err := checkUnclaimed(c.Tx, c.Old); err != nil {
			return err
		}
		return beforeDelete(ctx, c)
	}
	d.Cascade = func(r store.Reader, lost resource.Losses) ([]meta.Consequence, error) {
		list, err := cascade(r, lost)
		if err != nil {
			return nil, err
		}
		for _, tenant := range lost.Of("Tenant") {
			kept, err := provisionedFor(r, tenant.Name)
			if err != nil {
				return nil, err
			}
			for _, v := range kept {
				message := fmt.Sprintf("Kubernetes can no longer attach it; it keeps the data of claim %s, and %s of space, until you delete it",
					v.Annotations[atlasv1.AnnotationClaim], atlas.FormatMiB(v.Spec.SizeMiB))
				list = append(list, meta.Consequence{Effect: meta.EffectStop, Kind: d.Kind, Name: v.Name, Message: message})
			}
		}
		return list, nil
	}
	return d
}

// checkUnclaimed also applies to a Lost volume, which only the tenant's controller would take from its VM.
func checkUnclaimed(r store.Reader, v *atlas.Volume) error {
	claim := v.Annotations[atlasv1.AnnotationClaim]
	if claim == "" || v.Annotations[atlasv1.AnnotationUnclaimed] != "" || v.Deleting() {
		return nil
	}
	tenant, err := atlas.Lookup(r, cloud.Tenants, v.Labels[cloudv1.LabelTenant])
	if !owns(tenant, v) {
		return err
	}
	return rest.Conflict("volume %s belongs to claim %s of tenant %q; delete the claim or, if the cluster is down, first detach the volume and remove its label %s",
		v.Name, claim, tenant.Name, atlasv1.LabelOwner)
}

func owns(tenant *cloud.Tenant, v *atlas.Volume) bool {
	return tenant != nil && !tenant.Deleting() && tenant.UID == v.Labels[atlasv1.LabelOwner]
}

// provisionedFor returns the volumes that tenants with the given name have claimed.
func provisionedFor(r store.Reader, tenant string) (found []*atlas.Volume, _ error) {
	list, _, err := atlas.Volumes.List(r, store.Query{Selector: labels.Set{cloudv1.LabelTenant: tenant}.AsSelector()})
	if err != nil {
		return nil, fmt.Errorf("list the volumes of tenant %s: %w", tenant, err)
	}
	for _, v := range list {
		if v.Annotations[atlasv1.AnnotationClaim] != "" && v.Labels[atlasv1.LabelOwner] != "" && !v.Deleting() {
			found = append(found, v)
		}
	}
	return found, nil
}

// release marks the volumes of a deleted tenant as unclaimed, whatever their reclaim policy was.
func (c Config) release(ctx context.Context, name string, current *cloud.Tenant) error {
	var list []*atlas.Volume
	err := c.Store.View(ctx, func(r store.Reader) (err error) {
		list, err = provisionedFor(r, name)
		return err
	})
	if err != nil {
		return err
	}
	cause := "tenant " + name + " was deleted (a cluster that was kept may still need the volume)"
	return cloudprovider.ForEach(ctx, list, func(ctx context.Context, v *atlas.Volume) error {
		if owns(current, v) {
			return nil
		}
		return annotate(ctx, c.Store, v, map[string]string{atlasv1.AnnotationUnclaimed: cause})
	})
}
