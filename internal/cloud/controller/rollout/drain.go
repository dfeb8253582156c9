package rollout

import (
	"context"

	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/drain"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// planDrains determines which of the nodes that are about to start must be drained first. It reads
// the drains from s, which predates the etcd query, so quorum is always checked again after a drain.
func (u *Updater) planDrains(ctx context.Context, s *cluster.Snapshot, nodes []*node) {
	cluster.ForEach(nodes, func(_ int, n *node) {
		switch {
		case n.planErr != nil || !drain.Applies(s, n.machine):
		case n.step.Active() && !drain.Pending(s, n.machine):
			// The drain has finished, and the active step keeps the Node from being uncordoned.
		case n.draining():
			n.drains = true
		default:
			n.drains, n.planErr = u.needsReboot(ctx, n)
		}
	})
}

// needsReboot reports whether the next change of n reboots it.
func (u *Updater) needsReboot(ctx context.Context, n *node) (reboots bool, err error) {
	if n.needs.kind == changeTalos {
		return true, nil
	}
	err = u.configure(ctx, n, func(c *machineapi.Client, config []byte) (err error) {
		reboots, err = c.NeedsReboot(ctx, config)
		return err
	})
	return reboots, err
}

// draining reports whether n's step is waiting for a drain, and so has not changed the machine.
func (n *node) draining() bool { return n.step != nil && n.step.Draining && n.step.Error == "" }
