package apply

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/store"
)

// Hold suspends applies of a configuration after a cancellation. It lasts until the configuration
// changes or [Service.Retry] is called.
type Hold struct {
	// Config is the digest of the configuration.
	Config string `json:"config"`
	// Run is the ID of the canceled run.
	Run string    `json:"run"`
	By  string    `json:"by"`
	At  time.Time `json:"at"`
}

// Approves reports whether a user has approved the plan with the given ID.
func (rec *Record) Approves(plan string) bool {
	return rec.Approval != nil && plan != "" && rec.Approval.Plan == plan
}

// Holds reports whether the configuration with the given digest is on hold.
func (rec *Record) Holds(config string) bool { return rec.Hold != nil && rec.Hold.Config == config }

// configDigest returns the part of [Spec.Digest] that identifies the configuration.
func configDigest(digest string) string {
	config, _, _ := strings.Cut(digest, " ")
	return config
}

// Approve approves the tenant's blocked plan on behalf of user by, and wakes the tenant. It returns
// store.ErrNotFound if the tenant does not exist, and cloud.ErrRefused if plan is not the currently
// blocked plan or would destroy a protected machine.
func (s *Service) Approve(ctx context.Context, tenant, plan, by string) (*cloudv1.Approval, error) {
	var out *cloudv1.Approval
	err := s.updateAudited(ctx, tenant, by, "approve-plan", map[string]any{"plan": plan}, func(tx store.Tx, rec *Record) error {
		last := rec.Last
		switch {
		case rec.Run != nil:
			return cloud.Refusedf("an apply is running for tenant %q: wait for it to finish", tenant)
		case last == nil || len(last.Blocked) == 0:
			return cloud.Refusedf("tenant %q has no plan awaiting approval", tenant)
		case last.Plan != plan:
			return cloud.Refusedf("plan %q is not awaiting approval: the blocked plan is %s, which would destroy %s", plan, last.Plan, strings.Join(last.Blocked, ", "))
		}
		if err := checkBlockedPlan(tx, tenant, last); err != nil {
			return err
		}
		if !rec.Approves(plan) {
			rec.Approval = &cloudv1.Approval{Plan: plan, By: by, At: s.Now().UTC()}
		}
		out = rec.Approval
		rec.RetryAt = time.Time{}
		rec.Hold = nil
		return nil
	})
	return out, err
}

// checkBlockedPlan returns cloud.ErrRefused if the plan that blocked a run destroys a protected machine.
func checkBlockedPlan(r store.Reader, tenant string, run *RunResult) error {
	machines, _, err := cloud.Machines.List(r, store.Query{Index: "tenant", Value: tenant})
	if err != nil {
		return fmt.Errorf("list the machines of tenant %q: %w", tenant, err)
	}
	return checkProtection(machines, run.Blocked)
}

// revokeApproval drops the approval in rec if one of the plan's machines has been protected since.
func revokeApproval(r store.Reader, tenant string, rec *Record) error {
	if rec.Approval == nil || rec.Last == nil {
		return nil
	}
	err := checkBlockedPlan(r, tenant, rec.Last)
	if errors.Is(err, cloud.ErrRefused) {
		rec.Approval = nil
		return nil
	}
	return err
}

// checkProtection returns cloud.ErrRefused if one of the blocked changes destroys a resource of a
// protected machine. The address of such a resource has the machine's slot as its key.
func checkProtection(machines []*cloud.Machine, blocked []string) error {
	for _, m := range machines {
		key := fmt.Sprintf(`["%s-%s"]`, m.Labels[cloudv1.LabelNodeGroup], m.Annotations[cloudv1.AnnotationSlot])
		i := slices.IndexFunc(blocked, func(change string) bool { return strings.Contains(change, key) })
		if i >= 0 && meta.Protected(m.Annotations) && !m.Deleting() {
			return cloud.Refusedf("machine %s is protected, and the plan would destroy %s; to proceed, remove its annotation %s",
				cloud.DisplayName(m), blocked[i], meta.AnnotationProtected)
		}
	}
	return nil
}

// Retry clears the tenant's backoff and hold on behalf of user by, so that the next apply starts
// immediately. A blocked tenant is planned again, and failed updates of machines are repeated. It
// reports whether there was anything to retry.
func (s *Service) Retry(ctx context.Context, tenant, by string) (retried bool, err error) {
	err = s.updateAudited(ctx, tenant, by, "retry-apply", nil, func(tx store.Tx, rec *Record) error {
		retried = rec.Hold != nil || rec.Failures > 0
		rec.Hold = nil
		rec.Failures = 0
		rec.RetryAt = time.Time{}
		rec.Drift = nil
		t, err := cloud.Tenants.Get(tx, tenant)
		if err != nil || !cloud.RetryHalts(t, by) {
			return err
		}
		retried = true
		return cloud.Tenants.Update(audit.Unrecorded(tx), t)
	})
	return retried, err
}

// Override lets the operation that one halt has stopped proceed, on behalf of user by. It returns
// cloud.ErrRefused if the tenant has no halt with that ID.
func (s *Service) Override(ctx context.Context, tenant, id, by string) (*cloudv1.Halt, error) {
	var halt cloudv1.Halt
	// The audit entry is encoded after the function below has filled in halt.
	err := s.updateAudited(ctx, tenant, by, "override-halt", &halt, func(tx store.Tx, _ *Record) error {
		t, err := cloud.Tenants.Get(tx, tenant)
		if err != nil {
			return err
		}
		halt, err = cloud.OverrideHalt(t, id, by)
		if err != nil {
			return err
		}
		return cloud.Tenants.Update(audit.Unrecorded(tx), t)
	})
	if err != nil {
		return nil, err
	}
	return &halt, nil
}

// Cancel stops a queued or running apply on behalf of user by, and puts its configuration on [Hold].
// OpenTofu completes in-flight operations and saves its state; a queued apply is deleted. Cancel
// returns cloud.ErrRefused if the apply has finished or is destroying a deleted tenant.
func (s *Service) Cancel(ctx context.Context, tenant, id, by string) (*cloudv1.Apply, error) {
	a, err := s.Apply(ctx, tenant, id)
	if err != nil {
		return nil, err
	}
	var uid string
	var queued bool
	err = s.updateAudited(ctx, tenant, by, "cancel-apply", map[string]any{"apply": id}, func(tx store.Tx, rec *Record) error {
		var digest string
		var destroy bool
		queued = rec.isQueued(id)
		switch {
		case rec.isRunning(id):
			digest, destroy = rec.Run.Digest, rec.Run.Destroy
		case queued:
			digest, destroy = rec.Queued.Digest, rec.Queued.Destroy
		}
		switch {
		case digest == "":
			return cloud.Refusedf("apply %s has already finished: %s", id, a.Result)
		case destroy:
			return cloud.Refusedf("apply %s is destroying a deleted tenant and cannot be canceled", id)
		}
		rec.Hold = &Hold{Config: configDigest(digest), Run: id, By: by, At: s.Now().UTC()}
		uid = rec.UID
		return dropQueued(tx, rec)
	})
	if err != nil {
		return nil, err
	}
	if queued {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.dequeueLocked(tenant)
		return a, nil
	}
	return a, s.dir(uid).Interrupt(id)
}

// updateAudited updates a tenant's record and appends an audit entry in one transaction, then wakes
// the tenant.
func (s *Service) updateAudited(ctx context.Context, tenant, by, action string, detail any, f func(store.Tx, *Record) error) error {
	err := s.Store.Update(ctx, func(tx store.Tx) error {
		t, err := cloud.Tenants.Get(tx, tenant)
		if err != nil {
			return err
		}
		if t.Deleting() {
			return cloud.Refusedf("tenant %q is being deleted", tenant)
		}
		rec, err := ReadRecord(tx, t.UID)
		if err != nil {
			return err
		}
		rec.Tenant = tenant
		if err := f(tx, rec); err != nil {
			return err
		}
		if err := s.audit(ctx, tx, t, by, action, detail); err != nil {
			return err
		}
		return rec.write(tx)
	})
	if err == nil {
		s.Wake(tenant)
	}
	return err
}

func (s *Service) audit(ctx context.Context, tx store.Tx, t *cloud.Tenant, by, action string, detail any) error {
	e, err := audit.NewEntry(ctx, by).WithDetail(detail)
	if err != nil {
		return err
	}
	e.Time = s.Now().UTC()
	e.Action = action
	e.Kind = "tenant"
	e.Name = t.Name
	e.UID = t.UID
	return audit.Append(tx, e)
}
