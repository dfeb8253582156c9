package volumes

import (
	"cmp"
	"context"
	"fmt"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// labelBuiltIn keeps the default pool from being exported or pruned.
const labelBuiltIn = "freehold.dev/built-in"

type poolChange = resource.Change[atlasv1.StoragePoolSpec, atlasv1.StoragePoolStatus]

// Pools defines the StoragePool kind.
func Pools() *resource.Definition[atlasv1.StoragePoolSpec, atlasv1.StoragePoolStatus] {
	return &resource.Definition[atlasv1.StoragePoolSpec, atlasv1.StoragePoolStatus]{
		Info: &resource.Info{
			Kind: "StoragePool", Singular: "storage-pool", Plural: "storage-pools",
			Description: "A storage pool is a place that stores volumes. The pool local is built in.",
			Storage:     atlas.StoragePools.Kind, Verbs: verbs, NoFinalizers: true, WriteRole: rest.Admin,
			ManagedLabels: []string{labelBuiltIn},
			Manifests:     meta.ManifestRules{Exported: true, Reproducible: true, Order: -4, OwnerLabel: labelBuiltIn},
			Columns: []meta.Column{
				{Name: "DRIVER", JSONPath: "{.spec.driver}"},
				{Name: "HOSTS", JSONPath: "{.status.hosts}"},
				{Name: "VOLUMES", JSONPath: "{.status.volumes}"},
				{Name: "ALLOCATED", JSONPath: "{.status.allocatedMiB}", Format: meta.FormatMebibytes},
				{Name: "AVAILABLE", JSONPath: "{.status.availableMiB}", Format: meta.FormatMebibytes},
				{Name: "SELECTOR", JSONPath: "{.spec.hostSelector}", Wide: true},
			},
		},
		Default: func(_ context.Context, c *poolChange) error {
			c.New.Spec.Driver = cmp.Or(c.New.Spec.Driver, atlasv1.DriverLocal)
			return nil
		},
		Validate:     validatePool,
		BeforeDelete: checkPoolUnused,
		Derive:       func(p *atlasv1.StoragePool) { p.Status.Readiness = resource.Ready(p.Metadata) },
		Join:         measurePool,
	}
}

// EnsureDefaultPool stores the built-in pool, so that it is listed. Volumes can use it even if that fails.
func EnsureDefaultPool(ctx context.Context, s store.Store) error {
	return s.Update(ctx, func(tx store.Tx) error {
		if pool, err := atlas.Lookup(tx, atlas.StoragePools, atlasv1.DefaultStoragePool); pool != nil || err != nil {
			return err
		}
		return atlas.StoragePools.Create(tx, &atlas.StoragePool{
			Metadata: store.Metadata{Name: atlasv1.DefaultStoragePool, Labels: map[string]string{labelBuiltIn: "true"}},
			Spec:     atlasv1.StoragePoolSpec{Driver: atlasv1.DriverLocal},
		})
	})
}

func poolExists(r store.Reader, name string) (bool, error) {
	if name == atlasv1.DefaultStoragePool {
		return true, nil
	}
	pool, err := atlas.Lookup(r, atlas.StoragePools, name)
	return pool != nil, err
}

func validatePool(c *poolChange) (errs field.ErrorList, _ error) {
	const maxSelector = 1 << 10
	spec, path := c.New.Spec, specPath.Child("hostSelector")
	if spec.Driver != atlasv1.DriverLocal {
		errs = append(errs, field.NotSupported(specPath.Child("driver"), resource.Truncate(spec.Driver), []string{atlasv1.DriverLocal}))
	}
	if len(spec.HostSelector) > maxSelector {
		return append(errs, field.TooLong(path, "", maxSelector)), nil
	}
	if _, err := labels.Parse(spec.HostSelector); err != nil {
		errs = append(errs, field.Invalid(path, resource.Truncate(spec.HostSelector), err.Error()))
	}
	if c.New.Name == atlasv1.DefaultStoragePool && spec.HostSelector != "" {
		errs = append(errs, field.Forbidden(path, "the built-in pool has all hosts; create another pool instead"))
	}
	return errs, nil
}

func checkPoolUnused(_ context.Context, c *poolChange) error {
	if c.Name == atlasv1.DefaultStoragePool {
		return rest.Conflict("cannot delete storage pool %q: it is built in", c.Name)
	}
	found, err := atlas.FindVolumes(c.Tx, atlas.ByPool, c.Name)
	if len(found) == 0 {
		return err
	}
	var names []string
	for _, v := range found {
		names = append(names, v.Name)
	}
	return rest.InUse(atlas.Users(kind, names...), "cannot delete storage pool %q: it has the volumes %s", c.Name, atlas.Abbreviate(names, 10))
}

func measurePool(r store.Reader, pool *atlasv1.StoragePool) error {
	selector, err := labels.Parse(pool.Spec.HostSelector)
	if err != nil {
		return fmt.Errorf("parse the selector of storage pool %s: %w", pool.Metadata.Name, err)
	}
	members, _, err := atlas.Hosts.List(r, store.Query{Selector: selector})
	if err != nil {
		return fmt.Errorf("list hosts: %w", err)
	}
	found, err := atlas.FindVolumes(r, atlas.ByPool, pool.Metadata.Name)
	if err != nil {
		return err
	}
	pool.Status = atlasv1.StoragePoolStatus{Readiness: pool.Status.Readiness, Hosts: int64(len(members)), Volumes: int64(len(found))}
	for _, host := range members {
		pool.Status.AvailableMiB += freeMiB(host)
	}
	for _, v := range found {
		pool.Status.AllocatedMiB += atlas.VolumeMiB(v)
	}
	return nil
}

func freeMiB(h *atlas.Host) int64 {
	return max(0, h.Status.Capacity.DiskMiB-h.Status.Allocated.DiskMiB)
}
