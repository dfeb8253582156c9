package controller

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
)

// misreportedMachines names the unassigned machines that s could allocate because their stored status
// says that they are free, although they run a cluster. That status may be as old as a backup. A free
// machine is asked once in the life of the process; after that, the prober has kept its status current.
func (r *tenantReconciler) misreportedMachines(ctx context.Context, s *cluster.Snapshot) ([]string, error) {
	provisioners := s.Provisioners(r.Modules)
	allocates := slices.ContainsFunc(s.Groups, func(g *cloud.NodeGroup) bool {
		return provisioners[cluster.GroupName(g)] == nil && len(s.FreeSlots(g)) > 0
	})
	if !allocates {
		return nil, nil
	}
	var pool []*cloud.Machine
	err := r.Store.View(ctx, func(reader store.Reader) (err error) {
		pool, _, err = cloud.Machines.List(reader, store.Query{Index: "tenant", Value: ""})
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("list the unassigned machines: %w", err)
	}
	pool = cluster.Filter(pool, func(m *cloud.Machine) bool {
		_, asked := r.askedIfFree.Load(m.UID)
		return !asked && m.Status.Connected && m.Status.Maintenance
	})
	configured := make([]bool, len(pool))
	cluster.ForEach(pool, func(i int, m *cloud.Machine) {
		err := r.rollback.Access.CallMaintenance(ctx, m, func(c *machineapi.Client) error {
			_, err := c.Status(ctx)
			return err
		})
		configured[i] = errors.Is(err, machineapi.ErrUnauthorized)
		if !configured[i] {
			r.askedIfFree.Store(m.UID, nil)
		}
	})
	var names []string
	for i, m := range pool {
		if configured[i] {
			names = append(names, m.Name)
		}
	}
	return names, ctx.Err()
}
