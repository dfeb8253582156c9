// Package images implements images, and keeps their files in the blob store.
//
// Hosts download those files at URLs that the server signs.
package images

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"sync"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/task"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/publishers"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// Config configures a [Service]. All fields but Mirror are required.
type Config struct {
	Store store.Store
	Blobs blob.Store
	// SigningKey signs the URLs that hosts use. Hosts store them, so it must survive restarts.
	SigningKey []byte
	Connect    atlas.Connect
	Mirror     publishers.Mirror
}

// Service runs the controllers and routes of images. Only one may use a store at a time.
type Service struct {
	cfg   Config
	blobs *library
	// web downloads images.
	web *http.Client
	// nextPull maps the name of a failed image from the catalog to the time of its next download. It is
	// not stored, because a restarted server may have another mirror and should try at once.
	nextPull sync.Map
	wake     func(controller, key string)
}

// New returns a Service. Call [Service.Add] before it serves requests.
func New(cfg Config) *Service {
	s := &Service{cfg: cfg, web: newWebClient(), wake: func(string, string) {}}
	s.blobs = &library{
		db: cfg.Store, blobs: cfg.Blobs, locks: map[string]chan struct{}{},
		wake: func(id string) { s.wake(collectorController, id) },
	}
	return s
}

// Names of the controllers.
const (
	imageController     = "atlas-images"
	collectorController = "atlas-blobs"
)

const (
	// transfers limits the concurrent downloads.
	transfers       = 8
	transferTimeout = 12 * time.Hour
	// stallTimeout is how long a transfer may make no progress.
	stallTimeout = time.Minute
	// pollInterval is the interval between checks of work in progress.
	pollInterval = time.Second
	// recheckInterval is the interval between checks for a missing blob.
	recheckInterval = time.Minute
	// resyncInterval is the interval between checks that a stored blob still exists.
	resyncInterval = 10 * time.Minute
)

// Add registers the controllers.
func (s *Service) Add(m *reconcile.Manager) error {
	s.wake = m.Wake
	images := store.Query{Kind: atlas.Images.Kind.Name}
	restores := store.Query{Kind: atlas.Restores.Kind.Name}
	blobIDs := func(e store.Event) []string { return atlas.BlobsOf(e.Object) }
	err := errors.Join(
		m.Add(reconcile.Controller{
			Name: imageController, Sources: []reconcile.Source{{Query: images}}, Workers: transfers, Timeout: transferTimeout,
			Reconciler: task.WithBackoff(s.cfg.Store, atlas.Images, 5*time.Minute, s.reconcileImage), Resync: resyncInterval,
		}),
		m.Add(reconcile.Controller{
			Name: collectorController, Sources: []reconcile.Source{{Query: images, Keys: blobIDs}, {Query: restores, Keys: blobIDs}},
			Reconciler: reconcile.Func(s.blobs.collect), Timeout: time.Hour,
		}),
	)
	m.Wake(collectorController, allBlobs)
	return err
}

// Source is what a host creates a VM from.
type Source struct {
	Content atlasv1.Content
	// Ready reports whether hosts can download Content. If not, Message is the reason.
	Ready   bool
	Message string
	// Stalled means that it needs intervention to become ready.
	Stalled bool
	// Progress is that of an image's download, or nil.
	Progress *atlasv1.Progress
}

// Resolve returns the named image. It returns [store.ErrNotFound] if that does not exist or is being deleted.
func Resolve(r store.Reader, name string) (Source, error) {
	img, err := atlas.Images.Get(r, name)
	if err != nil {
		return Source{}, err
	}
	if img.Deleting() {
		return Source{}, fmt.Errorf("image %q %w: it is being deleted", name, store.ErrNotFound)
	}
	state := img.Status.Readiness
	s := Source{Content: img.Status.Content, Progress: img.Status.Progress, Ready: atlas.IsTrue(state, meta.ConditionReady), Stalled: isStalled(state)}
	if s.Progress != nil {
		s.Message = fmt.Sprintf("downloading image %q%s", name, percent(s.Progress))
	} else if !s.Ready {
		s.Message = fmt.Sprintf("image %q is not ready", name)
		if c := meta.FindCondition(state.Conditions, meta.ConditionReady); c != nil {
			s.Message += ": " + c.Message
		}
	}
	return s, nil
}

// StoreFile makes r available to hosts as the named file of an image. refer must store a reference to it;
// see [atlas.ByBlob].
func (s *Service) StoreFile(ctx context.Context, file string, r io.Reader, refer func(store.Tx, atlasv1.File) error) error {
	return s.blobs.add(ctx, r, "", maxBytes(file), nil, refer)
}
