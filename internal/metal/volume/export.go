package volume

import (
	"context"
	"fmt"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/headroom"
	"freehold.dev/freehold/internal/metal/migration"
	"freehold.dev/freehold/internal/metal/vm"
)

// Sender serves files to other hosts. See [migration.Sender] for the contract.
type Sender interface {
	Describe(paths []string) (metalv1.SourceSnapshot, error)
	OfferFiles(ref migration.Ref, req metalv1.StreamRequest, paths []string) metalv1.Stream
	Cancel(id string)
}

// transferID identifies a volume's transfer to the Sender. No migration can have this ID.
func transferID(id string) string { return "volume." + id }

// Export makes a detached volume read-only, and lets one other host copy it.
func (m *Manager) Export(ctx context.Context, id string, export metalv1.VolumeExport) (*metalv1.Volume, error) {
	errs := vm.ValidateID(export.Move, field.NewPath("move"))
	if export.Destination == "" {
		errs = append(errs, field.Required(field.NewPath("destination"), ""))
	}
	if len(errs) > 0 {
		return nil, &vm.InvalidError{Errors: errs}
	}
	// Moving a volume away is a remedy for a full disk.
	err := m.update(headroom.Allow(ctx), id, func(_ store.Tx, r *vm.VolumeRecord) error {
		if isExported(r, export) {
			return nil
		}
		if r.Spec.State != metalv1.VolumeReady {
			return conflictf("volume %s is %s, not ready", id, r.Spec.State)
		}
		if err := checkDetached(r); err != nil {
			return err
		}
		r.Spec.State = metalv1.VolumeExported
		r.Spec.Move = export.Move
		r.Spec.Destination = export.Destination
		return nil
	})
	if err != nil {
		return nil, err
	}
	return m.Get(ctx, id)
}

func isExported(r *vm.VolumeRecord, export metalv1.VolumeExport) bool {
	return r.Spec.State == metalv1.VolumeExported && r.Spec.Move == export.Move && r.Spec.Destination == export.Destination
}

// Activate ends this host's part in a move, and makes its copy ready. The caller asserts that the other
// host's copy will never be.
func (m *Manager) Activate(ctx context.Context, id, move string) (*metalv1.Volume, error) {
	err := m.update(headroom.Allow(ctx), id, func(_ store.Tx, r *vm.VolumeRecord) error {
		switch r.Spec.State {
		case metalv1.VolumeReady:
			return nil
		case metalv1.VolumeReceiving, metalv1.VolumeCopying, metalv1.VolumeDeleting:
			return conflictf("cannot activate volume %s while it is %s", id, r.Spec.State)
		}
		if err := checkMove(r, move); err != nil {
			return err
		}
		r.Spec = vm.Volume{State: metalv1.VolumeReady, SizeMiB: r.Spec.SizeMiB, Manifest: r.Spec.Manifest, StoragePool: r.Spec.StoragePool}
		return nil
	})
	if err != nil {
		return nil, err
	}
	m.Sender.Cancel(transferID(id))
	return m.Get(ctx, id)
}

// exportedPaths returns the files of a volume if it is intact and was exported with export. A shared one has none.
func (m *Manager) exportedPaths(ctx context.Context, id string, export metalv1.VolumeExport) ([]string, error) {
	r, err := m.load(ctx, id)
	if err != nil {
		return nil, err
	}
	if !isExported(r, export) {
		message := fmt.Sprintf("volume %s is not exported to %s for move %s", id, export.Destination, export.Move)
		return nil, &vm.RejectedError{Err: migration.ErrForbidden, Message: message}
	}
	if r.Spec.StoragePool != "" {
		return nil, nil
	}
	return m.Files.Paths(id, r.Spec.SizeMiB)
}

// DescribeExport returns the files of an exported volume. It returns migration.ErrForbidden to any caller but
// the destination of the move.
func (m *Manager) DescribeExport(ctx context.Context, id string, export metalv1.VolumeExport) (*metalv1.SourceSnapshot, error) {
	paths, err := m.exportedPaths(ctx, id, export)
	if err != nil {
		return nil, err
	}
	snapshot, err := m.Sender.Describe(paths)
	return &snapshot, err
}

// StreamExport offers the files that DescribeExport returns on the stream port.
func (m *Manager) StreamExport(ctx context.Context, id string, export metalv1.VolumeExport, req metalv1.StreamRequest) (*metalv1.Stream, error) {
	if err := migration.ValidateStream(req); err != nil {
		return nil, err
	}
	paths, err := m.exportedPaths(ctx, id, export)
	if err != nil {
		return nil, err
	}
	ref := migration.Ref{ID: transferID(id), Destination: export.Destination}
	return new(m.Sender.OfferFiles(ref, req, paths)), nil
}
