package host

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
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
	// Versions returns the software versions to report, keyed by component.
	Versions func() map[string]string
}

// Service handles sync requests from Atlas, the regional controller.
type Service struct {
	Config
	started time.Time
	changed chan struct{}
}

// region is the content of regionBlob.
type region struct {
	Peers  []metalv1.Peer      `json:"peers"`
	Images []metalv1.ImageSpec `json:"images"`
}

// New returns a Service. Peers and images are applied only while Run is running.
func New(c Config) *Service {
	return &Service{Config: c, started: time.Now(), changed: make(chan struct{}, 1)}
}

// Sync atomically stores the peers, images and keys in r, and returns the host's status. It rejects
// a request with [network.ErrInvalidPeers], [token.ErrInvalidKeys], [token.ErrKeyConflict],
// [image.ErrConflict] or, for an invalid image, a *[vm.InvalidError].
func (s *Service) Sync(ctx context.Context, r SyncRequest) (SyncResponse, error) {
	if err := network.ValidatePeers(r.WireGuardPeers, field.NewPath("wireguard_peers")); err != nil {
		return SyncResponse{}, err
	}
	if errs := validateImages(r.Images); len(errs) > 0 {
		return SyncResponse{}, &vm.InvalidError{Errors: errs}
	}
	for _, spec := range r.Images {
		if err := s.Images.Check(spec); err != nil {
			return SyncResponse{}, err
		}
	}
	data, err := json.Marshal(region{Peers: r.WireGuardPeers, Images: r.Images})
	if err != nil {
		return SyncResponse{}, fmt.Errorf("encode regional configuration: %w", err)
	}
	err = s.Store.Update(ctx, func(tx store.Tx) error {
		if err := token.Replace(tx, r.TrustedKeys); err != nil {
			return err
		}
		return putIfChanged(tx, data)
	})
	if err != nil {
		return SyncResponse{}, err
	}
	select {
	case s.changed <- struct{}{}:
	default:
	}
	return s.Report(ctx)
}

// putIfChanged skips redundant writes: syncs arrive every few seconds and rarely change anything.
func putIfChanged(tx store.Tx, data []byte) error {
	old, err := tx.Blob(regionBlob)
	if err == nil && string(old) == string(data) {
		return nil
	}
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return fmt.Errorf("load regional configuration: %w", err)
	}
	return tx.PutBlob(regionBlob, data)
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
	for {
		next := resyncInterval
		if err := s.apply(ctx); err != nil && ctx.Err() == nil {
			next = retryInterval
			s.Logger.WarnContext(ctx, "failed to apply mesh peers or images", "error", err, "retry_in", next.String())
		}
		select {
		case <-ctx.Done():
			return nil
		case <-s.changed:
		case <-time.After(next):
		}
	}
}

func (s *Service) apply(ctx context.Context) error {
	var wanted region
	err := s.Store.View(ctx, func(r store.Reader) error {
		data, err := r.Blob(regionBlob)
		if errors.Is(err, store.ErrNotFound) {
			return nil
		}
		if err != nil {
			return err
		}
		return json.Unmarshal(data, &wanted)
	})
	if err != nil {
		return fmt.Errorf("load regional configuration: %w", err)
	}
	return errors.Join(s.Mesh.Ensure(ctx, wanted.Peers), s.Images.Sync(ctx, wanted.Images))
}

// Report returns the host's status.
func (s *Service) Report(ctx context.Context) (SyncResponse, error) {
	total, err := s.Meter.Total(ctx)
	if err != nil {
		return SyncResponse{}, fmt.Errorf("get host capacity: %w", err)
	}
	records, err := s.VMs.List(ctx)
	if err != nil {
		return SyncResponse{}, fmt.Errorf("list VMs: %w", err)
	}
	reserved := vm.Reserved(records, "")
	// Add the space that admitted VMs will reserve when their disks are created or grown.
	storageBytes := s.Pool.Used()
	for _, r := range records {
		if r.Status.Checkpoint.Admitted {
			diskBytes := r.Spec.DiskMiB << 20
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
		Versions:        versions,
		Uptime:          time.Since(s.started),
	}, nil
}
