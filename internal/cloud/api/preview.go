package api

import (
	"context"
	"fmt"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/snapshots"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// previewTimeout limits how long a dry run waits for machines to say whether they would reboot.
const previewTimeout = 10 * time.Second

// Planner predicts what the controllers would do with a tenant. The snapshot need not be stored.
type Planner interface {
	// Surplus returns the machines that would be removed and wiped. It does no I/O.
	Surplus(*cluster.Snapshot) []*cloud.Machine
	// RecordScaleDowns makes that choice binding. The snapshot must have been read in the transaction.
	RecordScaleDowns(store.Tx, *cluster.Snapshot) error
	// Reboots returns the reason for each reboot, by machine name.
	Reboots(context.Context, *cluster.Snapshot) map[string]string
}

// previewer holds the hooks that name the consequences of editing a tenant.
type previewer struct{ Planner }

func (p previewer) tenant(c *tenantChange) ([]meta.Consequence, error) {
	if c.Old == nil || c.IsDelete() || resource.EqualJSON(c.Old.Spec, c.New.Spec) {
		return nil, nil
	}
	var waiting []meta.Consequence
	list, err := p.consequences(c.Tx, c.Name, c.DryRun, func(after *cluster.Snapshot) []*cloud.Machine {
		if c.Old.Spec.Paused && !c.New.Spec.Paused {
			waiting = waitingRequests(after)
			return nil // Resuming also starts the removals that were waiting.
		}
		return p.Surplus(after)
	})
	list = append(list, waiting...)
	if err != nil || c.Old.Spec.EtcdSnapshots.Retain == c.New.Spec.EtcdSnapshots.Retain {
		return list, err
	}
	pruned, err := snapshots.Pruned(c.Tx, c.New)
	return append(list, pruned...), err
}

// waitingRequests lists the effects of the restarts and the restore that a pause has held up.
func waitingRequests(s *cluster.Snapshot) (list []meta.Consequence) {
	for _, m := range s.Machines {
		if m.Spec.Restart.Pending() {
			list = append(list, cluster.Consequence(m, meta.EffectReboot, "has a pending restart"))
		}
		if s.Restore != nil && cluster.IsControlPlane(m) {
			// The wipe of a Machine would imply the loss of its VM and config patches, which a restore keeps.
			wipe := cluster.Consequence(m, meta.EffectWipe, cloud.RestoreLoss(s.Restore, m))
			wipe.Message = wipe.DisplayName + ": " + wipe.Message
			wipe.DisplayName = ""
			wipe.Kind = "EtcdRestore"
			_, wipe.Name = cloud.SplitName(s.Restore.Name)
			list = append(list, wipe)
		}
	}
	return list
}

func (p previewer) nodeGroup(c *nodeGroupChange) ([]meta.Consequence, error) {
	if c.Old == nil || c.IsDelete() {
		return nil, nil
	}
	askMachines := c.DryRun && !resource.EqualJSON(c.Old.Spec, c.New.Spec)
	return p.consequences(c.Tx, c.Parent, askMachines, func(after *cluster.Snapshot) []*cloud.Machine {
		before := *after
		before.Groups = append(without(after.Groups, c.Old), c.Old)
		return p.Surplus(&before)
	})
}

// afterNodeGroupWrite stores the machines that a scale-down removes in the transaction that names them.
func (p previewer) afterNodeGroupWrite(ctx context.Context, c *nodeGroupChange) error {
	if err := invalidateReady(ctx, c); err != nil || c.Old == nil || c.IsDelete() || c.Removed {
		return err
	}
	s, err := cluster.Read(c.Tx, c.Parent)
	if err != nil {
		return fmt.Errorf("read tenant %s: %w", c.Parent, err)
	}
	return p.RecordScaleDowns(audit.Unrecorded(c.Tx.Tx), s)
}

// machine names the wipe of a deleted machine, or of one to which a changed mark redirects a scale-down.
func (p previewer) machine(c *machineChange) ([]meta.Consequence, error) {
	if c.Old == nil || c.IsDelete() {
		return machineConsequences(c)
	}
	if !cloud.Assigned(c.Old) || cloud.MarkedForRemoval(c.Old) == cloud.MarkedForRemoval(c.New) {
		return nil, nil
	}
	return p.consequences(c.Tx, c.Old.Labels[cloudv1.LabelTenant], false, func(after *cluster.Snapshot) []*cloud.Machine {
		before := *after
		before.Machines = slices.Clone(after.Machines)
		for i, m := range before.Machines {
			if m.Name == c.Old.Name {
				before.Machines[i] = c.Old
			}
		}
		var leaving []*cloud.Machine
		for _, m := range p.Surplus(&before) {
			leaving = append(leaving, after.Machine(m.Name))
		}
		return leaving
	})
}

func (p previewer) patch(c *patchChange) ([]meta.Consequence, error) {
	unchanged := c.Old != nil && !c.IsDelete() && c.Old.Spec == c.New.Spec
	if !c.DryRun || unchanged {
		return nil, nil
	}
	return p.consequences(c.Tx, c.Parent, true, p.Surplus)
}

// consequences lists the wipes that a write adds to those that alreadyLeaving returns and, if
// askMachines is set, the reboots that follow it.
func (p previewer) consequences(
	tx *resource.Tx, tenant string, askMachines bool, alreadyLeaving func(after *cluster.Snapshot) []*cloud.Machine,
) ([]meta.Consequence, error) {
	s, err := cluster.Read(tx, tenant)
	if err != nil {
		return nil, fmt.Errorf("read tenant %s: %w", tenant, err)
	}
	if len(s.Machines) == 0 || s.Tenant.Deleting() {
		return nil, nil
	}
	var reboots map[string]string
	if askMachines {
		reboots = resource.Compute(tx, "reboots", func() map[string]string {
			ctx, cancel := context.WithTimeout(context.Background(), previewTimeout)
			defer cancel()
			return p.Reboots(ctx, s)
		})
	}
	known := alreadyLeaving(s)
	affected := cluster.Filter(s.Machines, func(m *cloud.Machine) bool { return !slices.Contains(known, m) })
	return cluster.Consequences(affected, p.Surplus(s), reboots), nil
}
