package resource

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/labels"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// appliedKeys records what an object's latest manifest in a set contained, so that the next one can remove
// that without touching what others have added. As a blob, it does not change the object.
type appliedKeys struct {
	UID         string   `json:"uid"`
	Labels      []string `json:"labels,omitempty"`
	Annotations []string `json:"annotations,omitempty"`
	// Fields are keys of [meta.ManifestRules.Resets].
	Fields []string `json:"fields,omitempty"`
	// Owner is the other set that the object belonged to, if any. That set must no longer prune it.
	Owner string `json:"owner,omitempty"`
}

func appliedKeysPrefix(kind string) string { return "applied-keys/" + kind + "/" }

func appliedKeysBlob(set string, obj *store.Object) string {
	return appliedKeysPrefix(obj.Kind) + obj.Name + "@" + set
}

func loadAppliedKeys(r store.Reader, set string, live *Declared) (keys appliedKeys, _ error) {
	if live == nil {
		return keys, nil
	}
	data, err := r.Blob(appliedKeysBlob(set, live.Stored))
	if err == nil {
		err = json.Unmarshal(data, &keys)
	}
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return keys, fmt.Errorf("read the applied keys of %s: %w", live.ObjectReference, err)
	}
	if keys.UID != live.Stored.UID {
		return appliedKeys{}, nil
	}
	return keys, nil
}

// save stores keys as those of obj, unless they equal previous.
func (keys appliedKeys) save(tx store.Tx, set string, obj *store.Object, previous appliedKeys) error {
	keys.UID, previous.UID = obj.UID, obj.UID
	if EqualJSON(keys, previous) {
		return nil
	}
	data, err := json.Marshal(keys)
	if err != nil {
		return fmt.Errorf("encode the applied keys of %s: %w", obj.Name, err)
	}
	return tx.PutBlob(appliedKeysBlob(set, obj), data)
}

// dropOrphanedKeys deletes the applied keys of objects that no longer exist. Only sets add such records, so
// doing this for the kinds of each set bounds their number.
func (run *setRun) dropOrphanedKeys(ctx context.Context) error {
	kinds := map[string]bool{}
	for _, item := range run.set.Items {
		kinds[run.ordered[run.rank(item.Kind)].Describe().Storage.Name] = true
	}
	for kind := range kinds {
		var orphans []string
		err := run.Store.View(ctx, func(r store.Reader) (err error) {
			orphans, err = orphanedKeys(r, kind)
			return err
		})
		if len(orphans) > 0 {
			err = run.Store.Update(ctx, func(tx store.Tx) error {
				orphans, err := orphanedKeys(tx, kind) // an object may have been created again
				for _, name := range orphans {
					err = errors.Join(err, tx.DeleteBlob(name))
				}
				return err
			})
		}
		if err != nil {
			return fmt.Errorf("delete unused applied keys of the kind %s: %w", kind, err)
		}
	}
	return nil
}

// orphanedKeys returns the names of the blobs with applied keys whose object of a stored kind is gone.
func orphanedKeys(r store.Reader, kind string) (orphans []string, _ error) {
	blobs, err := r.Blobs(appliedKeysPrefix(kind))
	if len(blobs) == 0 {
		return nil, err
	}
	all, err := r.List(store.Query{Kind: kind})
	if err != nil {
		return nil, err
	}
	inUse := map[string]bool{}
	for _, obj := range all.Objects {
		inUse[appliedKeysBlob("", obj)] = true
	}
	for _, blob := range blobs {
		withoutSet := blob.Name[:strings.LastIndex(blob.Name, "@")+1]
		if !inUse[withoutSet] {
			orphans = append(orphans, blob.Name)
		}
	}
	return orphans, nil
}

// merge returns the state that item declares for an object, and the keys to record. live is nil for a
// new object.
func (k *Info) merge(item *meta.ManifestItem, live *Declared, previous appliedKeys) (m meta.Manifest, keys appliedKeys, err error) {
	if live == nil {
		live = &Declared{Stored: &store.Object{}}
	}
	ownLabels := withoutRepeated(item.Labels, live.Stored.Labels, k.managedLabels())
	ownAnnotations := withoutRepeated(item.Annotations, live.Stored.Annotations, k.ManagedAnnotations)
	ownAnnotations = withoutKeys(ownAnnotations, meta.AnnotationSet, meta.AnnotationIncomplete)
	keys.Labels = slices.Sorted(maps.Keys(withoutKeys(ownLabels, k.managedLabels()...)))
	keys.Annotations = slices.Sorted(maps.Keys(withoutKeys(ownAnnotations, k.Manifests.LocalAnnotations...)))

	m.ObjectReference = item.ObjectReference
	m.Labels = labels.Merge(withoutKeys(live.Labels, slices.Concat(previous.Labels, item.RemoveLabels)...), ownLabels)
	m.Annotations = labels.Merge(withoutKeys(live.Annotations, slices.Concat(previous.Annotations, item.RemoveAnnotations)...), ownAnnotations)

	spec := parseSpec(item.Spec)
	if spec == nil {
		return m, keys, rest.Invalid(rest.Cause{Field: "spec", Message: "must be an object"})
	}
	keys.Fields = mergeSpec(&k.Manifests, spec, parseSpec(live.Spec), previous.Fields)
	m.Spec, err = json.Marshal(spec)
	return m, keys, err
}

// mergeSpec completes spec from the current one, and returns the keys of rules.Resets that spec had set.
// previous is that result for the previous manifest.
func mergeSpec(rules *meta.ManifestRules, spec, current map[string]any, previous []string) (fields []string) {
	for _, path := range slices.Sorted(maps.Keys(rules.Resets)) {
		if meta.FieldAt(spec, path) != nil {
			fields = append(fields, path)
		} else if slices.Contains(previous, path) {
			setField(spec, path, rules.Resets[path])
		} else if list, ok := meta.FieldAt(current, path).([]any); ok {
			setField(spec, path, list) // the kind cannot keep it, because clients omit an empty list
		}
	}
	keepIf := func(placeholder any, paths []string) {
		for _, path := range paths {
			if value := meta.FieldAt(current, path); value != nil && meta.FieldAt(spec, path) == placeholder {
				setField(spec, path, value)
			}
		}
	}
	keepIf(nil, rules.LocalFields)
	// Only the kind knows how to match the items of a list, so its Default hook restores those.
	keepIf(meta.Redacted, rules.SensitiveFields)
	return fields
}

// parseSpec returns the fields of a spec, or nil if it is neither an object nor empty.
func parseSpec(spec json.RawMessage) map[string]any {
	fields := map[string]any{}
	decoder := json.NewDecoder(bytes.NewReader(spec))
	decoder.UseNumber()
	if len(spec) > 0 && decoder.Decode(&fields) != nil {
		return nil
	}
	return fields
}

// setField sets the value at a dotted path, unless the path passes through something other than an object.
func setField(holder map[string]any, path string, value any) {
	key, below, nested := strings.Cut(path, ".")
	if !nested {
		holder[key] = value
		return
	}
	if holder[key] == nil {
		holder[key] = map[string]any{}
	}
	if child, ok := holder[key].(map[string]any); ok {
		setField(child, below, value)
	}
}

func sameManifest(a, b *meta.Manifest) bool {
	return maps.Equal(a.Labels, b.Labels) && maps.Equal(a.Annotations, b.Annotations) && reflect.DeepEqual(parseSpec(a.Spec), parseSpec(b.Spec))
}

// withoutKeys returns a copy of m, which is never nil, without keys.
func withoutKeys(m map[string]string, keys ...string) map[string]string {
	m = nonNil(maps.Clone(m))
	for _, key := range keys {
		delete(m, key)
	}
	return m
}

// withoutRepeated returns a copy of m without those of keys that have their stored values.
func withoutRepeated(m, stored map[string]string, keys []string) map[string]string {
	return withoutKeys(m, slices.DeleteFunc(slices.Clone(keys), func(key string) bool { return m[key] != stored[key] })...)
}
