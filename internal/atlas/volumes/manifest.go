package volumes

import (
	"encoding/json"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
)

// manifestVersion must be incremented with any change that another server could misread.
const manifestVersion = 1

// manifest is what the server keeps with a volume on its host, so that another server can adopt it.
type manifest struct {
	Version       int               `json:"version"`
	Name          string            `json:"name"`
	UID           string            `json:"uid"`
	StoragePool   string            `json:"storagePool"`
	Protected     bool              `json:"protected,omitempty"`
	AwaitsRestore string            `json:"awaitsRestore,omitempty"`
	Labels        map[string]string `json:"labels,omitempty"`
	Annotations   map[string]string `json:"annotations,omitempty"`
	// Partial is set if labels or annotations were omitted.
	Partial bool `json:"partial,omitempty"`
	// Sequence counts the changes; see [sequenceBlob].
	Sequence int64 `json:"sequence,omitempty"`
}

// encodeManifest returns the manifest of v. It omits the annotations, and then the labels, if they do not fit.
func encodeManifest(v *atlas.Volume, sequence int64) string {
	m := manifest{
		Version: manifestVersion, Name: v.Name, UID: v.UID, StoragePool: v.Spec.StoragePool,
		Protected: meta.Protected(v.Annotations), AwaitsRestore: v.Annotations[atlasv1.AnnotationAwaitsRestore],
		Labels: v.Labels, Annotations: v.Annotations, Sequence: sequence,
	}
	data, _ := json.Marshal(m) // plain data, always encodable
	for _, optional := range []*map[string]string{&m.Annotations, &m.Labels} {
		if len(data) > metalv1.MaxVolumeManifest {
			*optional = nil
			m.Partial = true
			data, _ = json.Marshal(m)
		}
	}
	return string(data)
}

// manifestOf returns the manifest of a copy. If that is unreadable, the volume is named after its ID.
func manifestOf(seen *metalv1.Volume) manifest {
	var m manifest
	if json.Unmarshal([]byte(seen.Manifest), &m) != nil || m.Version != manifestVersion {
		m = manifest{Name: seen.ID, StoragePool: atlas.PoolName(seen.StoragePool)}
	}
	return m
}

// recordOf returns the record of a volume that host has.
func recordOf(host string, seen *metalv1.Volume) *atlas.Volume {
	m := manifestOf(seen)
	v := &atlas.Volume{
		Name: m.Name, UID: m.UID, Labels: m.Labels, Annotations: m.Annotations, Finalizers: []string{atlasv1.Finalizer},
		Spec: atlasv1.VolumeSpec{SizeMiB: seen.SizeMiB, StoragePool: m.StoragePool},
	}
	if atlas.VolumeID(v) != seen.ID {
		v.UID = ""
	}
	if m.Protected && !meta.Protected(v.Annotations) {
		v.Annotations = labels.Merge(v.Annotations, labels.Set{meta.AnnotationProtected: "true"})
	}
	if m.AwaitsRestore != "" {
		v.Annotations = labels.Merge(v.Annotations, labels.Set{atlasv1.AnnotationAwaitsRestore: m.AwaitsRestore})
	}
	v.Status = atlasv1.VolumeStatus{State: atlasv1.VolumeUnknown, Host: host, ID: seen.ID, SizeMiB: seen.SizeMiB, StoragePool: seen.StoragePool}
	return v
}
