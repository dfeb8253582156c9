// Package images implements images and VM snapshots, and keeps their files in the blob store.
//
// Hosts download those files, and upload snapshots, at URLs that the server signs.
package images

import (
	"fmt"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/store"
)

// Config configures a [Service]. All fields are required.
type Config struct {
	Store store.Store
	Blobs blob.Store
	// SigningKey signs the URLs that hosts use. Hosts store them, so it must survive restarts.
	SigningKey []byte
	Connect    atlas.Connect
}

// Service runs the controllers and routes of images and snapshots. Only one may use a store at a time.
type Service struct {
	cfg Config
}

// New returns a Service. Call [Service.Add] before it serves requests.
func New(cfg Config) *Service {
	return &Service{cfg: cfg}
}

// Source is the image or snapshot that a VM boots from.
type Source struct {
	Content atlasv1.Content
	// Ready reports whether hosts can download Content. If not, Message says why.
	Ready   bool
	Message string
	// Resources is the size of a snapshot's VM. It is zero for an image.
	Resources atlasv1.Resources
}

// Resolve returns the image or snapshot that spec names. It returns [store.ErrNotFound] if that does
// not exist or is being deleted.
func Resolve(r store.Reader, spec *atlasv1.VirtualMachineSpec) (Source, error) {
	if spec.Snapshot != "" {
		s, err := atlas.Snapshots.Get(r, spec.Snapshot)
		if err != nil {
			return Source{}, err
		}
		return newSource("snapshot", &s.Metadata, s.Status.Readiness, Source{Content: s.Status.Content, Resources: s.Status.Resources})
	}
	img, err := atlas.Images.Get(r, spec.Image)
	if err != nil {
		return Source{}, err
	}
	return newSource("image", &img.Metadata, img.Status.Readiness, Source{Content: img.Status.Content})
}

func newSource(kind string, m *store.Metadata, r meta.Readiness, s Source) (Source, error) {
	if m.Deleting() {
		return Source{}, fmt.Errorf("%s %q %w: it is being deleted", kind, m.Name, store.ErrNotFound)
	}
	if s.Ready = atlas.IsTrue(r, meta.ConditionReady); !s.Ready {
		s.Message = fmt.Sprintf("%s %q is not ready", kind, m.Name)
		if c := meta.FindCondition(r.Conditions, meta.ConditionReady); c != nil {
			s.Message += ": " + c.Message
		}
	}
	return s, nil
}
