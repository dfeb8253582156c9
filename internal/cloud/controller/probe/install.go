package probe

import (
	"context"
	"errors"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
)

// installing reports whether an installation explains a failed probe. Talos closes its API from the
// moment that it accepts its first configuration until it has booted from disk.
func (p *Prober) installing(ctx context.Context, m *cloud.Machine, cause error) bool {
	_, wrong := errors.AsType[*machineapi.WrongMachineError](cause)
	switch s := m.Status; {
	case !errors.Is(cause, machineapi.ErrUnreachable) || wrong || !cloud.Assigned(m):
		return false
	case s.Stage == cloudv1.StageInstalling:
		return s.DisconnectedAt == nil || time.Since(*s.DisconnectedAt) < p.Timing.MachineTimeout
	case !s.Connected || !s.Maintenance || cluster.InstallProblem(m) != "":
		return false
	}
	var rec *apply.Record
	err := p.Store.View(ctx, func(r store.Reader) error {
		t, err := cloud.Tenants.Get(r, m.Labels[cloudv1.LabelTenant])
		if err == nil {
			rec, err = apply.ReadRecord(r, t.UID)
		}
		return err
	})
	return err == nil && (slices.Contains(rec.DirtySlots, cluster.Slot(m)) || rec.HasSlot(cluster.Slot(m)))
}
