package migrations

import (
	"context"
	"errors"
	"fmt"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/store"
)

var (
	errOutdated     = errors.New("the migration is from a database that is older than the VM; create another if it is still needed")
	errSourceUnread = errors.New("read the VM from the source")
)

// checkCurrent returns errOutdated if an active migration that its destination does not know comes from
// a backup, and has in truth ended long ago. The VM controller does not examine a migrating VM.
func (c *Controller) checkCurrent(ctx context.Context, s state) error {
	if s.vm == nil || c.Hold(s.vm) == "" {
		return nil
	}
	switch seen, err := c.Connect(s.source).GetVM(ctx, s.migration.Status.VirtualMachineID); {
	case metal.ErrorCode(err) == metalv1.CodeNotFound:
		return errOutdated
	case err != nil:
		return fmt.Errorf("%w: %w", errSourceUnread, err)
	case seen.ManifestSequence > s.vm.Status.Manifest.Sequence:
		return errOutdated
	}
	return nil
}

// CancelOutdated cancels the Pending migration of a VM whose host has turned out to be ahead of the
// database, unless it was created after the server started. It may have been carried out already.
func CancelOutdated(tx store.Tx, vm *atlas.VM, started time.Time) error {
	m, err := Unfinished(tx, vm)
	if m == nil || m.Status.Phase != atlasv1.MigrationPending || m.CreatedAt.After(started) {
		return err
	}
	fail(&m.Status, reasonCanceled, errOutdated.Error())
	return atlas.Migrations.Update(tx, m)
}

// renewManifest makes the VM controller send a new manifest for vm, which may be nil. A migration that
// ends before it has started thereby leaves a trace, so that an older database does not carry it out.
func renewManifest(tx store.Tx, vm *atlas.VM) error {
	if vm == nil || vm.Status.Manifest.Digest == "" {
		return nil
	}
	vm.Status.Manifest.Digest = ""
	return atlas.VMs.Update(tx, vm)
}
