package cloud

import (
	"errors"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
)

// Reconciling returns the Ready condition of an object whose latest inputs are not applied yet.
func Reconciling() meta.Condition {
	return meta.Condition{
		Type: meta.ConditionReady, Status: meta.ConditionFalse,
		Reason: meta.ReasonReconciling, Message: "waiting for the latest changes to be applied",
	}
}

// InvalidateReady turns the Ready condition of a tenant and of everything in it from True
// to False. Call it in every transaction that changes what the tenant's machines should run, so
// that no client sees the change together with a Ready condition that predates it. The status
// controller recomputes the conditions.
func InvalidateReady(tx store.Tx, tenant string) error {
	if tenant == "" {
		return nil
	}
	return errors.Join(
		invalidateReady(tx, Tenants, store.Query{Name: tenant},
			func(s *cloudv1.TenantStatus) *[]meta.Condition { return &s.Conditions }),
		invalidateReady(tx, NodeGroups, store.Query{Prefix: SubName(tenant, "")},
			func(s *cloudv1.NodeGroupStatus) *[]meta.Condition { return &s.Conditions }),
		invalidateReady(tx, ConfigPatches, store.Query{Prefix: SubName(tenant, "")},
			func(s *cloudv1.ConfigPatchStatus) *[]meta.Condition { return &s.Conditions }),
		invalidateReady(tx, Machines, store.Query{Index: "tenant", Value: tenant},
			func(s *cloudv1.MachineStatus) *[]meta.Condition { return &s.Conditions }),
	)
}

func invalidateReady[S, T any](tx store.Tx, kind store.Type[S, T], q store.Query, conditions func(*T) *[]meta.Condition) error {
	objects, _, err := kind.List(tx, q)
	if err != nil {
		return err
	}
	for _, o := range objects {
		list := conditions(&o.Status)
		if c := meta.FindCondition(*list, meta.ConditionReady); c != nil && c.Status == meta.ConditionTrue {
			meta.SetCondition(list, Reconciling(), time.Now().UTC())
			if err := kind.Update(tx, o); err != nil {
				return err
			}
		}
	}
	return nil
}
