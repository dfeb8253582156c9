package volumes

import (
	"cmp"
	"fmt"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// CheckCreatable returns a conflict if a restore cannot create the named volume in pool.
func CheckCreatable(r store.Reader, name, pool string) error {
	existing, lookupErr := atlas.Lookup(r, atlas.Volumes, name)
	hasPool, poolErr := poolExists(r, pool)
	switch err := cmp.Or(lookupErr, poolErr); {
	case err != nil:
		return fmt.Errorf("check volume %s: %w", name, err)
	case existing != nil:
		return rest.Conflict("another volume has the name %q; delete it first", name)
	case !hasPool:
		return rest.Conflict("volume %q needs the storage pool %q; create that first", name, pool)
	}
	return checkNotUnknown(r, name)
}

// CreateBlank stores v, which has [atlasv1.AnnotationAwaitsRestore], as a new volume.
func CreateBlank(tx store.Tx, v *atlas.Volume) error {
	if err := CheckCreatable(tx, v.Name, v.Spec.StoragePool); err != nil {
		return err
	}
	v.Finalizers = []string{atlasv1.Finalizer}
	v.Status = atlasv1.VolumeStatus{State: atlasv1.VolumeUnallocated}
	notRestored(v).report(&v.Status, 1)
	return atlas.Volumes.Create(tx, v)
}

func notRestored(v *atlas.Volume) step {
	return waiting(reasonNotRestored, "the volume is empty, because restore %s has not completed", v.Annotations[atlasv1.AnnotationAwaitsRestore])
}

// restoredSince reports whether the database has the volume as blank, but is out of date: the manifest of a
// copy shows that a restore has completed.
func (r *run) restoredSince() bool {
	if !atlas.AwaitsRestore(&r.volume.Metadata) {
		return false
	}
	for host, seen := range r.copies {
		if seen == nil {
			continue
		}
		if record := recordOf(host, seen); record.UID == r.volume.UID && !atlas.AwaitsRestore(&record.Metadata) {
			return true
		}
	}
	return false
}

// Blank returns the wait for a volume of the spec that a restore has yet to fill, or nil.
func (s *Set) Blank() *Wait {
	for _, name := range s.names {
		if v := s.volumes[name]; v != nil && atlas.AwaitsRestore(&v.Metadata) {
			return s.waitFor(name)
		}
	}
	return nil
}
