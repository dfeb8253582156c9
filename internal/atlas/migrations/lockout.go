package migrations

import (
	"context"
	"errors"
	"fmt"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
)

var errStopsServer = errors.New("the server runs in this VM, and a cold migration would stop it halfway; " +
	"migrate the VM live, or first move the server to another machine")

// checkKeepsServer returns errStopsServer if the migration would shut down the guest in which this server runs.
// Nothing could roll it back if the guest then failed to start. Only the source can recognize that guest.
func (c *Controller) checkKeepsServer(ctx context.Context, s state) error {
	if requestedMode(s.migration) != metalv1.MigrationCold {
		return nil
	}
	switch seen, err := c.Connect(s.source).GetVM(ctx, s.migration.Status.VirtualMachineID); {
	case err == nil && seen.IsCaller:
		return errStopsServer
	case err == nil || metal.ErrorCode(err) == metalv1.CodeNotFound:
		return nil
	case s.cancellation() != "":
		return nil // a cancellation must not wait for the source
	default:
		return fmt.Errorf("%w: %w", errSourceUnread, err)
	}
}
