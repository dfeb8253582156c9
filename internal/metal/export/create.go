package export

import (
	"context"
	"errors"
	"fmt"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/vm"
)

const (
	// minScratchBytes has room for the tables of the largest disk's scratch file.
	minScratchBytes = 2 << 20
	// ampleFreeBytes is the free space above which no view is ended.
	ampleFreeBytes = 4 << 30
)

// Create opens an export, or returns the open one that has the ID. It returns vm.ErrNotFound, *vm.InvalidError,
// vm.ErrConflict or vm.ErrInsufficientCapacity.
func (m *Manager) Create(ctx context.Context, vmID, id string, spec metalv1.ExportSpec) (*metalv1.Export, error) {
	if errs := validate(id, spec); len(errs) > 0 {
		return nil, &vm.InvalidError{Errors: errs}
	}
	var e *export
	err := m.cfg.Exclusive(ctx, vmID, func(ctx context.Context) (err error) {
		e = m.find(vmID, id)
		switch {
		case e == nil:
			e, err = m.create(ctx, vmID, id, spec)
		case !e.isOpen():
			err = conflictf("%v; use a new ID", context.Cause(e.lifetime))
		case e.spec != spec:
			err = conflictf("export %s exists with another restore_point or since", id)
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	m.markUsed(e)
	return &e.Export, nil
}

func validate(id string, spec metalv1.ExportSpec) field.ErrorList {
	errs := vm.ValidateID(id, field.NewPath("export"))
	if spec.RestorePoint != "" {
		errs = append(errs, vm.ValidateID(spec.RestorePoint, field.NewPath("restore_point"))...)
	}
	if spec.Since != "" {
		errs = append(errs, vm.ValidateID(spec.Since, field.NewPath("since"))...)
	}
	if spec.Since == id {
		errs = append(errs, field.Invalid(field.NewPath("since"), spec.Since, "must name an earlier export"))
	}
	return errs
}

func checkExportable(r *vm.Record) error {
	switch err := vm.CheckMutable(r); {
	case err != nil:
		return err
	case !r.Status.Checkpoint.HasDisk:
		return conflictf("the virtual machine has no disk yet")
	case r.Spec.Restoring():
		return conflictf("the virtual machine is being restored; try again when that is done")
	}
	return r.Spec.CheckRecovered()
}

func (m *Manager) create(ctx context.Context, vmID, id string, spec metalv1.ExportSpec) (*export, error) {
	r, err := m.cfg.Load(ctx, vmID)
	if err != nil {
		return nil, err
	}
	if err := checkExportable(r); err != nil {
		return nil, err
	}
	// The guest can keep writing to a volume for as long as that waits to be detached.
	for _, a := range r.Spec.UnwantedVolumes() {
		r.Spec.Volumes = append(r.Spec.Volumes, a.VolumeAttachment)
	}
	e := &export{ID: id, Identity: vm.IdentityOf(r), vmID: vmID, spec: spec, disks: map[string]*disk{}}
	if err := m.describeBoot(ctx, e, r); err != nil {
		return nil, err
	}
	e.lifetime, e.cancel = context.WithCancelCause(context.Background())
	if err := m.capture(ctx, e, r); err != nil {
		e.cancel(nil) // Run closes what there is of a view
		return nil, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	e.usedAt = time.Now()
	m.exports = append(m.exports, e)
	return e, nil
}

func (m *Manager) describeBoot(ctx context.Context, e *export, r *vm.Record) error {
	if r.Spec.Image.Boot != metalv1.BootKernel {
		if hw := r.Status.Checkpoint.Hardware; hw != nil {
			e.Firmware = hw.Firmware.Type
		}
		return nil
	}
	files, err := m.cfg.Image(ctx, r.Spec.Image, r.Name)
	if errors.Is(err, image.ErrFetching) {
		return conflictf("the virtual machine's image is being downloaded; try again when that is done")
	}
	if err != nil {
		return fmt.Errorf("locate the kernel: %w", err)
	}
	e.files = map[string]string{"kernel": files.Kernel, "initrd": files.Initrd}
	e.Files = []string{"kernel"}
	if files.Initrd != "" {
		e.Files = append(e.Files, "initrd")
	}
	return nil
}

// capture sets the moment, the disks and the device state of an export.
func (m *Manager) capture(ctx context.Context, e *export, r *vm.Record) error {
	if err := m.cfg.Hypervisor.EndFlatten(ctx, r.Name); err != nil {
		return fmt.Errorf("end the merge of layers: %w", err)
	}
	files, err := m.cfg.Files(r, e.spec.RestorePoint)
	if err != nil {
		return fmt.Errorf("locate the disks: %w", err)
	}
	point, _ := r.Spec.RestorePoint(e.spec.RestorePoint)
	for _, f := range files.Disks {
		size := diskSize(r, point, f.Name)
		e.Disks = append(e.Disks, metalv1.ExportedDisk{DiskSize: size})
		e.disks[f.Name] = newDisk(func(ctx context.Context) extent.Seq {
			if f.ReadShared != nil {
				return f.ReadShared(ctx)
			}
			return m.cfg.ReadFile(ctx, files.Owner, f.Path, size.SizeMiB<<20)
		})
	}
	if !e.isPresent() {
		e.TakenAt = point.TakenAt
		e.Frozen = point.Frozen
		return m.readDeviceState(e, r)
	}
	if err := m.EndPresent(ctx, r.Name, "a newer one replaced it"); err != nil {
		return err
	}
	instance, err := m.cfg.Hypervisor.Probe(ctx, r.Name)
	if err != nil {
		return fmt.Errorf("probe the process: %w", err)
	}
	if instance.State == vm.Absent {
		e.TakenAt = time.Now().UTC()
		return m.readDeviceState(e, r)
	}
	return m.openView(ctx, e, r, files)
}

// diskSize returns the size of a disk at a restore point, or its present size if point is zero.
func diskSize(r *vm.Record, point vm.RestorePoint, name string) metalv1.DiskSize {
	for _, d := range point.Disks {
		if d.Name == name {
			return d
		}
	}
	return metalv1.DiskSize{Name: name, SizeMiB: r.Spec.DiskSizeMiB(name)}
}

func (m *Manager) readDeviceState(e *export, r *vm.Record) error {
	state, err := m.cfg.DeviceState(r, e.spec.RestorePoint)
	e.FirmwareVars = state.FirmwareVars
	e.TPMState = state.TPM
	return err
}

// allotScratch records that a VM has a view, and returns the space that it may take: half of the free space that
// other views cannot. It is not reserved, so that a host without spare capacity can be backed up.
func (m *Manager) allotScratch(vmID string, free int64) int64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, bytes := range m.views {
		free -= bytes
	}
	m.views[vmID] = max(free, 0) / 2
	return m.views[vmID]
}

// openView replaces the disks that the VM's process has open.
func (m *Manager) openView(ctx context.Context, e *export, r *vm.Record, files storage.Files) error {
	free, err := m.cfg.FreeBytes()
	if err != nil {
		return fmt.Errorf("measure the free space: %w", err)
	}
	needed := 2 * minScratchBytes * int64(len(files.Disks))
	scratch := m.allotScratch(e.vmID, free)
	if 2*scratch < needed {
		message := fmt.Sprintf("exporting the running virtual machine needs %d MiB of free space on the host; free space, or stop it", needed>>20)
		return &vm.RejectedError{Err: vm.ErrInsufficientCapacity, Message: message}
	}
	e.minFreeBytes = min(free/4, ampleFreeBytes)
	options := vm.ViewOptions{
		ID: e.ID, Since: e.spec.Since, Bytes: map[int]int64{}, UID: files.Owner.UID, ScratchBytes: scratch,
		Quiesce: func(capture func() error) (err error) {
			e.Frozen, err = m.cfg.WhileFrozen(ctx, e.vmID, func() error {
				e.TakenAt = time.Now().UTC()
				if err := m.readDeviceState(e, r); err != nil {
					return err
				}
				return capture()
			})
			return err
		},
	}
	for i, f := range files.Disks {
		options.Bytes[f.LUN] = e.Disks[i].SizeMiB << 20
	}
	views, err := m.cfg.Hypervisor.OpenView(ctx, e.lifetime, e.vmID, options)
	if err != nil {
		return fmt.Errorf("open a view of the disks: %w", err)
	}
	for i, f := range files.Disks {
		if view, plugged := views[f.LUN]; plugged {
			e.Disks[i].Incremental = view.Incremental
			e.disks[f.Name] = newDisk(func(context.Context) extent.Seq { return view.Extents })
		}
	}
	return nil
}
