// Package images implements images and VM snapshots, and keeps their files in the blob store.
//
// Hosts download those files, and upload snapshots, at URLs that the server signs.
package images

import (
	"errors"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/publishers"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// Config configures a [Service]. All fields but Hold and Mirror are required.
type Config struct {
	Store store.Store
	Blobs blob.Store
	// SigningKey signs the URLs that hosts use. Hosts store them, so it must survive restarts.
	SigningKey []byte
	Connect    atlas.Connect
	Mirror     publishers.Mirror
	// Hold returns why the stored spec of a VM may be out of date, or "". Its schedule then prunes nothing.
	Hold func(vm *atlas.VM) string
}

// Service runs the controllers and routes of images and snapshots. Only one may use a store at a time.
type Service struct {
	cfg   Config
	blobs *library
	// web downloads images.
	web *http.Client
	// nextPull maps the name of a failed image from the catalog to the time of its next download. It is
	// not stored, because a restarted server may have another mirror and should try at once.
	nextPull sync.Map
	// partSize is the smallest part of a snapshot's upload.
	partSize int64
	wake     func(controller, key string)
	// partError is the blob store's error for the most recently uploaded snapshot part, or nil. The
	// server keeps it because a host reports only the HTTP status code of a failed upload.
	partError atomic.Pointer[error]
}

// New returns a Service. Call [Service.Add] before it serves requests.
func New(cfg Config) *Service {
	s := &Service{cfg: cfg, web: newWebClient(), partSize: defaultPartSize, wake: func(string, string) {}}
	s.blobs = &library{
		db: cfg.Store, blobs: cfg.Blobs, locks: map[string]chan struct{}{},
		wake: func(id string) { s.wake(collectorController, id) },
	}
	return s
}

// Names of the controllers.
const (
	imageController     = "atlas-images"
	snapshotController  = "atlas-snapshots"
	scheduleController  = "atlas-snapshot-schedules"
	collectorController = "atlas-blobs"
)

const (
	// transfers limits both the concurrent downloads and the snapshots that are being verified.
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
	snapshots := store.Query{Kind: atlas.Snapshots.Kind.Name}
	blobIDs := func(e store.Event) []string { return atlas.Images.Kind.Indexes[atlas.ByBlob](e.Object) }
	err := errors.Join(
		m.Add(reconcile.Controller{
			Name: imageController, Sources: []reconcile.Source{{Query: images}}, Workers: transfers, Timeout: transferTimeout,
			Reconciler: withBackoff(s.cfg.Store, atlas.Images, 5*time.Minute, s.reconcileImage), Resync: resyncInterval,
		}),
		m.Add(reconcile.Controller{
			Name: snapshotController, Sources: []reconcile.Source{{Query: snapshots}}, Workers: transfers, Timeout: transferTimeout,
			Reconciler: withBackoff(s.cfg.Store, atlas.Snapshots, time.Minute, s.reconcileSnapshot), Resync: resyncInterval,
		}),
		m.Add(reconcile.Controller{Name: scheduleController, Sources: scheduleSources(), Reconciler: reconcile.Func(s.reconcileSchedule)}),
		m.Add(reconcile.Controller{
			Name: collectorController, Sources: []reconcile.Source{{Query: images, Keys: blobIDs}, {Query: snapshots, Keys: blobIDs}},
			Reconciler: reconcile.Func(s.blobs.collect), Timeout: time.Hour,
		}),
	)
	m.Wake(collectorController, allBlobs)
	return err
}

// Source is the image or snapshot that a VM boots from.
type Source struct {
	Content atlasv1.Content
	// Ready reports whether hosts can download Content. If not, Message is the reason.
	Ready   bool
	Message string
	// Stalled means that it needs intervention to become ready.
	Stalled bool
	// Progress is that of an image's download, or nil.
	Progress *atlasv1.Progress
	// Resources and Network are those of a snapshot's VM. They are zero for an image.
	Resources atlasv1.Resources
	Network   atlasv1.Network
}

// Resolve returns the image or snapshot that spec names. It returns [store.ErrNotFound] if that does
// not exist or is being deleted.
func Resolve(r store.Reader, spec *atlasv1.VirtualMachineSpec) (Source, error) {
	if spec.Snapshot != "" {
		s, err := atlas.Snapshots.Get(r, spec.Snapshot)
		if err != nil {
			return Source{}, err
		}
		return newSource("snapshot", &s.Metadata, s.Status.Readiness, Source{Content: s.Status.Content, Resources: s.Status.Resources, Network: s.Status.Network})
	}
	img, err := atlas.Images.Get(r, spec.Image)
	if err != nil {
		return Source{}, err
	}
	return newSource("image", &img.Metadata, img.Status.Readiness, Source{Content: img.Status.Content, Progress: img.Status.Progress})
}

func newSource(kind string, m *store.Metadata, r meta.Readiness, s Source) (Source, error) {
	if m.Deleting() {
		return Source{}, fmt.Errorf("%s %q %w: it is being deleted", kind, m.Name, store.ErrNotFound)
	}
	s.Ready = atlas.IsTrue(r, meta.ConditionReady)
	s.Stalled = isStalled(r)
	if s.Progress != nil {
		s.Message = fmt.Sprintf("downloading %s %q%s", kind, m.Name, percent(s.Progress))
	} else if !s.Ready {
		s.Message = fmt.Sprintf("%s %q is not ready", kind, m.Name)
		if c := meta.FindCondition(r.Conditions, meta.ConditionReady); c != nil {
			s.Message += ": " + c.Message
		}
	}
	return s, nil
}
