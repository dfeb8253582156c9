package host

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
)

const (
	// regionBlob holds the peers and images of the last sync.
	regionBlob     = "metal/region"
	resyncInterval = time.Minute
	retryInterval  = 5 * time.Second
	// WireGuard sends no events, so the mesh is compared with the peers every meshInterval. A large mesh
	// is compared less often, so that this takes at most 1/meshRestFactor of the time.
	meshInterval, maxMeshInterval = 3 * time.Second, 30 * time.Second
	meshRestFactor                = 100
)

// Images prefetches images.
type Images interface {
	// Check returns [image.ErrConflict] if the host has the ref with different content.
	Check(spec metalv1.ImageSpec) error
	Sync(ctx context.Context, images []metalv1.ImageSpec) error
}

// Mesh is the network between the hosts of a region.
type Mesh interface {
	// Ensure replaces the set of peers without disrupting unchanged ones.
	Ensure(ctx context.Context, peers []metalv1.Peer) error
	// PublicKey returns this host's key in base64.
	PublicKey() string
	// SilentPeers returns the names of the peers that have not been heard from recently.
	SilentPeers() []string
}

// Pool reports storage reservations in bytes.
type Pool interface {
	Used() int64
	Reserved(key string) int64
}

// Config configures a Service. All fields are required.
type Config struct {
	Store store.Store
	Meter vm.Host
	VMs   interface {
		List(context.Context) ([]*vm.Record, error)
	}
	Images Images
	Mesh   Mesh
	Pool   Pool
	Logger *slog.Logger
	// Balancers runs the load balancers of the last sync.
	Balancers  Balancers
	Management Management
	// Volumes returns the host's volumes.
	Volumes func(context.Context) ([]metalv1.Volume, error)
	// BlockedMerges is [storage.Disks.BlockedMerges].
	BlockedMerges func() []string
	// Versions returns the software versions to report, keyed by component.
	Versions func() map[string]string
	// Faults returns the host's faults to report.
	Faults func() []metalv1.Fault
	// Features returns the optional hardware that VMs can have.
	Features func() metalv1.HostFeatures
}

// Service handles sync requests from Atlas, the regional controller.
type Service struct {
	Config
	started                     time.Time
	peersChanged, imagesChanged chan struct{}
	// unstored is the last sync if the store had no room for it.
	unstored  atomic.Pointer[region]
	meshFault atomic.Pointer[error]
	// reportedAt is when the status was last requested, or nil.
	reportedAt atomic.Pointer[time.Time]
	names      atomic.Pointer[names]
	// syncing keeps the store and the memory at the same sync.
	syncing sync.Mutex
}

// region is the content of regionBlob.
type region struct {
	Peers  []metalv1.Peer      `json:"peers"`
	Images []metalv1.ImageSpec `json:"images"`
	Record string              `json:"record,omitempty"`
}

// New returns a Service. Peers and images are applied only while Run is running.
func New(c Config) *Service {
	s := &Service{Config: c, started: time.Now(), peersChanged: make(chan struct{}, 1), imagesChanged: make(chan struct{}, 1)}
	s.setNames(nil)
	return s
}

// Sync atomically stores the peers, images, names, load balancers, endpoints and keys in r, and returns the host's status. It rejects
// a request with [network.ErrInvalidPeers], [token.ErrInvalidKeys], [token.ErrKeyConflict],
// [image.ErrConflict] or, for an invalid image, name or load balancer, a *[vm.InvalidError]. If it returns [store.ErrFull], all
// but the keys apply until the daemon restarts, so that running VMs keep their mesh.
func (s *Service) Sync(ctx context.Context, r SyncRequest) (SyncResponse, error) {
	if err := network.ValidatePeers(r.WireGuardPeers, field.NewPath("wireguard_peers")); err != nil {
		return SyncResponse{}, err
	}
	if errs := validateImages(r.Images); len(errs) > 0 {
		return SyncResponse{}, &vm.InvalidError{Errors: errs}
	}
	if errs := network.ValidateZones(r.NameZones, field.NewPath("name_zones")); len(errs) > 0 {
		return SyncResponse{}, &vm.InvalidError{Errors: errs}
	}
	if errs := network.ValidateLoadBalancers(r.LoadBalancers, field.NewPath("load_balancers")); len(errs) > 0 {
		return SyncResponse{}, &vm.InvalidError{Errors: errs}
	}
	for _, spec := range r.Images {
		if err := s.Images.Check(spec); err != nil {
			return SyncResponse{}, err
		}
	}
	wanted := region{Peers: r.WireGuardPeers, Images: r.Images, Record: r.Record}
	s.syncing.Lock()
	defer s.syncing.Unlock()
	err := s.Store.Update(ctx, func(tx store.Tx) error {
		if err := token.Replace(tx, r.TrustedKeys); err != nil {
			return err
		}
		if err := putIfChanged(tx, namesBlob, r.NameZones); err != nil {
			return err
		}
		if err := putIfChanged(tx, balancersBlob, r.LoadBalancers); err != nil {
			return err
		}
		if err := putIfChanged(tx, managementBlob, r.ManagementEndpoints); err != nil {
			return err
		}
		return putIfChanged(tx, regionBlob, wanted)
	})
	switch {
	case err == nil:
		s.unstored.Store(nil)
	case errors.Is(err, store.ErrFull):
		s.unstored.Store(&wanted)
	default:
		return SyncResponse{}, err
	}
	s.setNames(r.NameZones)
	s.Balancers.Set(r.LoadBalancers)
	s.Management.SetManagementEndpoints(r.ManagementEndpoints)
	for _, changed := range []chan struct{}{s.peersChanged, s.imagesChanged} {
		select {
		case changed <- struct{}{}:
		default:
		}
	}
	if err != nil {
		return SyncResponse{}, fmt.Errorf("store regional configuration: %w", err)
	}
	return s.Report(ctx)
}

// putIfChanged skips redundant writes: syncs arrive every few seconds and rarely change anything.
func putIfChanged(tx store.Tx, blob string, value any) error {
	data, err := json.Marshal(value)
	if err != nil {
		return fmt.Errorf("encode regional configuration: %w", err)
	}
	old, err := tx.Blob(blob)
	if err == nil && string(old) == string(data) {
		return nil
	}
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return fmt.Errorf("load regional configuration: %w", err)
	}
	return tx.PutBlob(blob, data)
}

func validateImages(images []metalv1.ImageSpec) (errs field.ErrorList) {
	at := field.NewPath("images")
	seen := map[string]bool{}
	for i, spec := range images {
		errs = append(errs, image.Validate(spec, at.Index(i))...)
		if seen[spec.Ref] {
			errs = append(errs, field.Duplicate(at.Index(i).Child("ref"), spec.Ref))
		}
		seen[spec.Ref] = true
	}
	return errs
}

// Run reconciles the mesh and the images with the last sync until ctx is done.
func (s *Service) Run(ctx context.Context) error {
	var running sync.WaitGroup
	running.Go(func() { s.runMesh(ctx) })
	running.Go(func() { s.runImages(ctx) })
	running.Wait()
	return nil
}

func (s *Service) runMesh(ctx context.Context) {
	for failures := 0; ctx.Err() == nil; {
		start := time.Now()
		wanted, err := s.load(ctx)
		if err == nil {
			err = s.Mesh.Ensure(ctx, wanted.Peers)
		}
		if err == nil || ctx.Err() != nil {
			failures = 0
			s.meshFault.Store(nil)
		} else {
			failures++
			s.recordMeshFailure(ctx, failures, err)
		}
		awaitChange(ctx, s.peersChanged, min(max(meshInterval, meshRestFactor*time.Since(start)), maxMeshInterval))
	}
}

// recordMeshFailure handles the last of count consecutive failures. The first is not yet a fault,
// because it can be due to a concurrent change of the host's network.
func (s *Service) recordMeshFailure(ctx context.Context, count int, err error) {
	if count <= 2 {
		s.Logger.WarnContext(ctx, "failed to apply mesh peers; retrying", "error", err)
	}
	if count >= 2 {
		s.meshFault.Store(&err)
	}
}

// MeshFault returns why the mesh cannot be configured, or nil.
func (s *Service) MeshFault() error {
	if err := s.meshFault.Load(); err != nil {
		return fmt.Errorf("cannot connect the host to its peers: %w", *err)
	}
	return nil
}

func (s *Service) runImages(ctx context.Context) {
	for ctx.Err() == nil {
		wanted, err := s.load(ctx)
		if err == nil {
			err = s.Images.Sync(ctx, wanted.Images)
		}
		next := resyncInterval
		if err != nil && ctx.Err() == nil {
			next = retryInterval
			s.Logger.WarnContext(ctx, "failed to prefetch images", "error", err, "retry_in", next.String())
		}
		awaitChange(ctx, s.imagesChanged, next)
	}
}

func awaitChange(ctx context.Context, changed <-chan struct{}, timeout time.Duration) {
	select {
	case <-ctx.Done():
	case <-changed:
	case <-time.After(timeout):
	}
}

// load returns the peers and images of the last sync.
func (s *Service) load(ctx context.Context) (region, error) {
	if unstored := s.unstored.Load(); unstored != nil {
		return *unstored, nil
	}
	var wanted region
	if err := s.decodeBlob(ctx, regionBlob, &wanted); err != nil {
		return region{}, fmt.Errorf("load regional configuration: %w", err)
	}
	return wanted, nil
}

// decodeBlob leaves value unchanged if the blob does not exist.
func (s *Service) decodeBlob(ctx context.Context, blob string, value any) error {
	return s.Store.View(ctx, func(r store.Reader) error {
		data, err := r.Blob(blob)
		if errors.Is(err, store.ErrNotFound) {
			return nil
		}
		if err != nil {
			return err
		}
		return json.Unmarshal(data, value)
	})
}

// Region returns the peers, the names, the load balancers and the record of the last sync.
func (s *Service) Region(ctx context.Context) (metalv1.Region, error) {
	last, err := s.load(ctx)
	return metalv1.Region{
		WireGuardPeers: append([]metalv1.Peer{}, last.Peers...), Record: last.Record, NameZones: s.names.Load().zones, LoadBalancers: s.Balancers.Wanted(),
	}, err
}

// Unattended returns how long ago the host's status was last requested, or the daemon was started.
func (s *Service) Unattended() time.Duration {
	return time.Since(*cmp.Or(s.reportedAt.Load(), &s.started))
}

// Report returns the host's status.
func (s *Service) Report(ctx context.Context) (SyncResponse, error) {
	s.reportedAt.Store(new(time.Now()))
	return s.status(ctx)
}

func (s *Service) status(ctx context.Context) (SyncResponse, error) {
	total, err := s.Meter.Total(ctx)
	if err != nil {
		return SyncResponse{}, fmt.Errorf("get host capacity: %w", err)
	}
	records, err := s.VMs.List(ctx)
	if err != nil {
		return SyncResponse{}, fmt.Errorf("list VMs: %w", err)
	}
	volumes, err := s.Volumes(ctx)
	if err != nil {
		return SyncResponse{}, fmt.Errorf("list volumes: %w", err)
	}
	reserved := vm.Reserved(records, "")
	// Add the space that admitted VMs will reserve when their disks are created or grown.
	storageBytes := s.Pool.Used()
	for _, r := range records {
		if r.Status.Checkpoint.Admitted {
			diskBytes := r.Spec.LocalDiskMiB() << 20
			alreadyReserved := s.Pool.Reserved(storage.DiskKey(r.Name))
			storageBytes += max(diskBytes-alreadyReserved, 0)
		}
	}
	versions := map[string]string{"mesh_public_key": s.Mesh.PublicKey()}
	maps.Copy(versions, s.Versions())
	return SyncResponse{
		Total: total,
		Available: metalv1.Capacity{
			CPUMillicores:       max(total.CPUMillicores-reserved.CPUMillicores, 0),
			MemoryMiB:           max(total.MemoryMiB-reserved.MemoryMiB, 0),
			StorageMiB:          max(total.StorageMiB-(storageBytes>>20), 0),
			VirtualMachineCount: max(total.VirtualMachineCount-reserved.VirtualMachineCount, 0),
		},
		VirtualMachines: records,
		Volumes:         volumes,
		Versions:        versions,
		Uptime:          time.Since(s.started),
		BlockedMerges:   s.BlockedMerges(),
		Faults:          s.Faults(),
		Features:        s.Features(),
		SilentPeers:     s.Mesh.SilentPeers(),
		LoadBalancers:   s.Balancers.Reports(),
		Listeners:       s.Management.Listeners(),
	}, nil
}
