package resource

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/ratelimit"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// ManifestKind reads and writes the objects of one kind as manifests. Each [Definition] has one; a
// kind with an API of its own implements it to take part in exports and sets.
type ManifestKind interface {
	// Describe returns the kind's names, storage, roles and [meta.ManifestRules].
	Describe() *Info
	// Declared returns the declared state of a stored object, or nil if it only records a deleted one.
	// reveal is set for callers that have [Info.RevealRole].
	Declared(r store.Reader, stored *store.Object, reveal bool) (*Declared, error)
	// Export adjusts what the kind's rules export of an object.
	Export(r store.Reader, stored *store.Object, e *Export) error
	// CheckSpec returns an error if spec has unknown or mistyped fields.
	CheckSpec(spec json.RawMessage) error
	// Put validates and stores m. live is nil for a new object, for which Put may generate m.Name.
	Put(ctx context.Context, w *SetWrite, m *meta.Manifest, live *Declared) error
	// Prune deletes an object, with the checks of any other deletion.
	Prune(ctx context.Context, w *SetWrite, live *Declared) error
}

// Declared is the declared state of an existing object. The framework sets its reference and Stored.
type Declared struct {
	meta.Manifest
	Stored *store.Object
	// Generation changes with the spec, including its write-only fields.
	Generation int64
	Deleting   bool
}

// SetWrite is the write of one object in the transaction of a set.
type SetWrite struct {
	Tx *Tx
	// Warnings and Consequences are reported to the client.
	Warnings     []string
	Consequences []meta.Consequence

	request       Request
	before, after Snapshot
	afterCommit   func()
}

// ManifestConfig holds the dependencies of the routes for manifests.
type ManifestConfig struct {
	// Config.Store must not be audited, because each object of a set is audited separately.
	Config
	// Audited wraps a store so that its writes are audited.
	Audited func(store.Store) store.Store
	// Others are the kinds that have no [Definition], parents first.
	Others []ManifestKind
	// LockTimeout limits how long a set may block other writers. Their leases must outlast it.
	LockTimeout time.Duration
}

type manifestServer struct {
	*server
	audited func(store.Store) store.Store
	// ordered lists the kinds in the order in which they are applied.
	ordered     []ManifestKind
	lockTimeout time.Duration
}

// RegisterManifests adds the routes that export and apply manifests.
func (r Registry) RegisterManifests(api *rest.API, config ManifestConfig) {
	config.Store = newPacedStore(config.Store)
	s := &manifestServer{
		server:      &server{Config: config.Config, api: api, kinds: r, limiter: ratelimit.NewQueue(slowWrites, slowWait)},
		audited:     config.Audited,
		lockTimeout: config.LockTimeout,
	}
	for _, kind := range r {
		s.ordered = append(s.ordered, kind.manifestKind())
	}
	s.ordered = append(s.ordered, config.Others...)
	slices.SortStableFunc(s.ordered, func(a, b ManifestKind) int { return a.Describe().Manifests.Order - b.Describe().Manifests.Order })

	rest.Register(api, rest.Operation{
		Method: http.MethodGet, Path: meta.ManifestsPath, ID: "export-manifests", Access: rest.Edit, AnyReplica: true,
		Summary: "Export the declared state", Tags: []string{"Manifests"},
		Description: "Kinds that the caller may not read are left out.",
	}, s.export)
	rest.Register(api, rest.Operation{
		Method: http.MethodPost, Path: meta.ManifestsPath, ID: "apply-manifests", Access: rest.Edit,
		Summary: "Apply a set of manifests", Tags: []string{"Manifests"}, MaxBody: maxSetBytes, MaxDuration: setTimeout,
		Description: "Stores all changes in one transaction, or none. Each change requires the write role of its kind.",
	}, s.apply)
}

// rank returns the index of a kind in s.ordered, or -1.
func (s *manifestServer) rank(kind string) int {
	return slices.IndexFunc(s.ordered, func(k ManifestKind) bool { return k.Describe().Kind == kind })
}

// declared completes the result of [ManifestKind.Declared], and removes the keys that the server manages.
func (s *manifestServer) declared(ctx context.Context, r store.Reader, kind ManifestKind, stored *store.Object) (*Declared, error) {
	k := kind.Describe()
	d, err := kind.Declared(r, stored, s.reveals(ctx, k))
	if d == nil || err != nil {
		return nil, err
	}
	d.Stored = stored
	d.ObjectReference = meta.ObjectReference{Kind: k.Kind, Name: stored.Name}
	if k.Nested() {
		d.Parent, d.Name = k.Locate(stored)
	}
	d.Labels = withoutKeys(d.Labels, k.managedLabels()...)
	d.Annotations = withoutKeys(d.Annotations, k.ManagedAnnotations...)
	return d, nil
}

// lookup returns the declared state of an object, or nil if it does not exist.
func (s *manifestServer) lookup(ctx context.Context, r store.Reader, kind ManifestKind, ref meta.ObjectReference) (*Declared, error) {
	stored, err := kind.Describe().find(r, Ref{Parent: ref.Parent, Name: ref.Name})
	if errors.Is(err, store.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", ref, err)
	}
	return s.declared(ctx, r, kind, stored)
}

// independent lists the objects of a kind that match and have no owner. parent may be empty, and match nil.
func (s *manifestServer) independent(
	ctx context.Context, r store.Reader, kind ManifestKind, parent string, match func(*store.Object) bool,
) (list []*Declared, _ error) {
	k := kind.Describe()
	all, err := r.List(k.query(Ref{Parent: parent}))
	if err != nil {
		return nil, fmt.Errorf("list %s: %w", words(k.Plural), err)
	}
	for _, stored := range all.Objects {
		if stored.Labels[k.Manifests.OwnerLabel] != "" || (match != nil && !match(stored)) {
			continue
		}
		d, err := s.declared(ctx, r, kind, stored)
		if err != nil {
			return nil, err
		}
		if d != nil {
			list = append(list, d)
		}
	}
	return list, nil
}

// parentOf returns the parent of an object of kind k, or the zero value if the kind is not nested.
func (k *Info) parentOf(ref meta.ObjectReference) meta.ObjectReference {
	if !k.Nested() {
		return meta.ObjectReference{}
	}
	return meta.ObjectReference{Kind: k.Parent.Kind, Name: ref.Parent}
}

type specHolder[S any] struct {
	Spec S `json:"spec"`
}

// DecodeSpec decodes the spec of a manifest as strictly as the body of a request.
func DecodeSpec[S any](spec json.RawMessage) (S, error) {
	var holder specHolder[S]
	err := rest.NewDecoder[specHolder[S]]().Decode(fmt.Appendf(nil, `{"spec":%s}`, spec), &holder)
	return holder.Spec, err
}

// definedKind is the [ManifestKind] of a definition.
type definedKind[S, T any] struct {
	*Info
	def *Definition[S, T]
}

func (d *Definition[S, T]) manifestKind() ManifestKind { return definedKind[S, T]{d.Info, d} }

func (k definedKind[S, T]) Declared(r store.Reader, stored *store.Object, reveal bool) (*Declared, error) {
	obj, err := k.def.objects().Decode(stored)
	if err != nil {
		return nil, err
	}
	spec := k.def.render(obj, reveal).Spec
	if k.def.ToManifest != nil {
		if err := k.def.ToManifest(r, &spec); err != nil {
			return nil, err
		}
	}
	m := meta.Manifest{Labels: obj.Labels, Annotations: obj.Annotations}
	m.Spec, err = json.Marshal(spec)
	return &Declared{Manifest: m, Generation: obj.Generation, Deleting: obj.Deleting()}, err
}

func (k definedKind[S, T]) Export(r store.Reader, stored *store.Object, e *Export) error {
	if k.def.Export == nil {
		return nil
	}
	obj, err := k.def.objects().Decode(stored)
	if err != nil {
		return err
	}
	return k.def.Export(r, obj, e)
}

func (definedKind[S, T]) CheckSpec(spec json.RawMessage) error {
	_, err := DecodeSpec[S](spec)
	return err
}

func (k definedKind[S, T]) Put(ctx context.Context, w *SetWrite, m *meta.Manifest, live *Declared) error {
	spec, err := DecodeSpec[S](m.Spec)
	if err != nil {
		return err
	}
	in := &meta.Resource[S, T]{Metadata: meta.Metadata{Name: m.Name, Labels: m.Labels, Annotations: m.Annotations}, Spec: spec}
	write := k.def.Create
	var old S
	if live != nil {
		write = k.def.Update
		in.Metadata.ResourceVersion = live.Stored.Revision
		if err := json.Unmarshal(live.Stored.Spec, &old); err != nil {
			return fmt.Errorf("decode the spec of %s: %w", live.ObjectReference, err)
		}
	}
	if k.def.FromManifest != nil {
		if err := k.def.FromManifest(w, &in.Spec, old); err != nil {
			return err
		}
	}
	result, err := write(ctx, nil, w.request, in)
	if err == nil && m.Name == "" {
		m.Name = result.Object.Metadata.Name
	}
	return err
}

func (k definedKind[S, T]) Prune(ctx context.Context, w *SetWrite, _ *Declared) error {
	_, err := k.def.Delete(ctx, nil, w.request)
	return err
}
