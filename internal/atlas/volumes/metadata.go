package volumes

import (
	"context"
	"errors"
	"fmt"
	"strconv"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// sequenceBlob names the sequence number of the latest manifest of v. It is stored before the manifest is
// sent, so a higher number on a host proves that the database has lost a change.
func sequenceBlob(v *atlas.Volume) string { return "atlas/volume-sequences/" + v.UID }

func loadSequence(r store.Reader, v *atlas.Volume) (int64, error) {
	data, err := r.Blob(sequenceBlob(v))
	if errors.Is(err, store.ErrNotFound) {
		return 0, nil
	}
	if err != nil {
		return 0, fmt.Errorf("read the sequence number of volume %s: %w", v.Name, err)
	}
	return strconv.ParseInt(string(data), 10, 64)
}

func saveSequence(tx store.Tx, v *atlas.Volume, n int64) error {
	return tx.PutBlob(sequenceBlob(v), strconv.AppendInt(nil, n, 10))
}

// nextManifest returns the manifest to send to a host. Even the first has a number, because the volume may have
// changed since a backup of the database in which it is unallocated.
func (r *run) nextManifest(ctx context.Context) (string, error) {
	var last int64
	err := r.cfg.Store.Update(ctx, func(tx store.Tx) (err error) {
		if last, err = loadSequence(tx, r.volume); err != nil {
			return err
		}
		return saveSequence(tx, r.volume, last+1)
	})
	if err != nil {
		return "", fmt.Errorf("number the manifest: %w", err)
	}
	return encodeManifest(r.volume, last+1), nil
}

// recoverMetadata stores the labels, annotations and pool of a manifest that is newer than the database, and
// reports whether there is one.
func (r *run) recoverMetadata(ctx context.Context) (bool, error) {
	seen := r.copies[r.volume.Status.Host]
	if seen == nil {
		return false, nil
	}
	m := manifestOf(seen)
	var known int64
	err := r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		known, err = loadSequence(view, r.volume)
		return err
	})
	if err != nil || m.Sequence <= known {
		return false, err
	}
	return true, r.cfg.Store.Update(ctx, func(tx store.Tx) error {
		v := *r.volume
		m.applyTo(&v.Metadata)
		if m.StoragePool != v.Spec.StoragePool && len(new(resource.Info).CheckName(m.StoragePool)) == 0 {
			v.Status.StoragePool = atlas.DataPool(&v)
			v.Spec.StoragePool = m.StoragePool
		}
		if err := atlas.SaveVolume(tx, &v); err != nil {
			return err
		}
		return saveSequence(tx, &v, m.Sequence)
	})
}

// applyTo replaces the labels and annotations of to. A host can write any manifest, so it can neither remove
// the protection nor change what the server manages.
func (m manifest) applyTo(to *store.Metadata) {
	protected := m.Protected || meta.Protected(to.Annotations)
	hasLabels := !m.Partial || m.Labels != nil
	if hasLabels && new(resource.Info).ValidateLabels(m.Labels) == nil {
		to.Labels = replaceExcept(to.Labels, m.Labels, atlasv1.LabelOwner)
	}
	if !m.Partial && len(meta.ValidateAnnotations(m.Annotations, nil)) == 0 {
		to.Annotations = replaceExcept(to.Annotations, m.Annotations, Definition().ManagedAnnotations...)
	}
	if protected {
		to.Annotations = labels.Merge(to.Annotations, labels.Set{meta.AnnotationProtected: "true"})
	}
}

// replaceExcept returns a copy of newer in which the given keys are as in old.
func replaceExcept(old, newer map[string]string, keys ...string) map[string]string {
	result := labels.Merge(newer, nil)
	for _, key := range keys {
		delete(result, key)
		if value, ok := old[key]; ok {
			result[key] = value
		}
	}
	return result
}
