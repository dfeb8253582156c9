package provision

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/manifest"
	"freehold.dev/freehold/internal/cloud/controller/removal"
	"freehold.dev/freehold/internal/cloud/tofu"
)

// decision is the next state of the Applied condition. ReasonApplying means that a run must start.
type decision struct {
	reason, message string
	after           time.Duration
	blocked         string // the message of the Blocked condition, if any
}

func (d decision) conditions() []meta.Condition {
	applied := meta.Condition{Type: cloudv1.ConditionApplied, Status: meta.ConditionFalse, Reason: d.reason, Message: d.message}
	if d.reason == cloudv1.ReasonApplied {
		applied.Status = meta.ConditionTrue
	}
	return []meta.Condition{applied, cluster.Abnormal(cloudv1.ConditionBlocked, "WouldDestroy", d.blocked, "NotBlocked")}
}

// decide determines whether to apply cfg now.
func decide(s *cluster.Snapshot, cfg *rendered, c Constraints, now time.Time) decision {
	rec := s.Apply
	// An apply that adds and removes nothing only records what a rollout did, so it can wait.
	structural := cfg.structural(rec)
	// Do not wait for the rollout before bootstrap or during a restore. Its steps cannot complete
	// without etcd, and starting etcd may need this apply to replace a machine.
	etcdBusy := c.Rollout.ControlPlaneBusy && s.Bootstrap.Done && s.Restore == nil
	switch {
	case cfg.blocker != "":
		return decision{reason: cloudv1.ReasonWaiting, message: cfg.blocker}
	case cfg.applied(rec):
		return decideApplied(s, cfg, c)
	case rec.Holds(cfg.digest):
		message := fmt.Sprintf("the apply was canceled by %s; change the spec or run \"freehold retry %s\"", rec.Hold.By, s.Tenant.Name)
		return decision{reason: cloudv1.ReasonApplyCanceled, message: message}
	case len(c.Rollout.Outdated) == 0 && c.Rotation != "" && !structural:
		return decideApplied(s, cfg, c) // One apply records all phases at the end.
	case len(c.Rollout.Outdated) > 0 && (etcdBusy || !structural):
		message := c.Rollout.Message
		if c.RemovalBlockers.Reason() == removal.Blocked {
			message += "; " + c.RemovalBlockers.Message() // The rollout may be unable to end without the removal.
		}
		return decision{reason: cloudv1.ReasonUpdating, message: message}
	}
	if err := checkScaleUp(s, cfg); err != nil {
		return decision{reason: cloudv1.ReasonWaiting, message: err.Error(), after: blockedRetry}
	}
	last := rec.Last
	alreadyTried := last != nil && last.Digest == cfg.goal() && !last.Destroy
	if alreadyTried && rec.Failures > 0 && !rec.Approves(last.Plan) {
		if last.Result == string(tofu.Blocked) {
			blocked := fmt.Sprintf("the plan would destroy or replace resources that are not scheduled for removal: %s; to proceed, approve plan %s",
				cluster.Summarize(last.Blocked), last.Plan)
			return decision{reason: cloudv1.ReasonPlanBlocked, message: last.Message, blocked: blocked}
		}
		if wait := rec.RetryAt.Sub(now); wait > 0 {
			return decision{reason: cloudv1.ReasonApplyFailed, message: last.Message, after: wait}
		}
	}
	return decision{reason: cloudv1.ReasonApplying, message: trigger(s, cfg)}
}

// decideApplied reports what remains once everything that can be applied has been.
func decideApplied(s *cluster.Snapshot, cfg *rendered, c Constraints) decision {
	if len(c.RemovalBlockers) > 0 {
		return decision{reason: removalReason(s, c.RemovalBlockers), message: c.RemovalBlockers.Message(), after: blockedRetry}
	}
	if c.Rotation != "" {
		return decision{reason: cloudv1.ReasonRotating, message: c.Rotation}
	}
	deferred := cfg.deferred
	if s.Apply.Applied == cfg.digest {
		deferred.update = nil // These machines got the configuration before they disconnected.
	}
	if message := deferred.String(); message != "" {
		return decision{reason: cloudv1.ReasonWaiting, message: message}
	}
	if errors.Is(c.ManifestErr, manifest.ErrRollingOut) {
		return decision{reason: cloudv1.ReasonUpdating, message: c.ManifestErr.Error()}
	}
	if c.ManifestErr != nil {
		return decision{reason: cloudv1.ReasonManifestsFailed, message: c.ManifestErr.Error()}
	}
	return decision{reason: cloudv1.ReasonApplied}
}

// removalReason returns the reason of the Applied condition while only removals remain.
func removalReason(s *cluster.Snapshot, blockers removal.Blockers) string {
	switch reason := blockers.Reason(); {
	case reason == removal.Resetting:
		return cloudv1.ReasonResetting
	case reason == removal.Draining:
		return cloudv1.ReasonDraining
	case s.Tenant.Deleting():
		return cloudv1.ReasonTeardownBlocked
	}
	return cloudv1.ReasonRemovalBlocked
}

// trigger describes the cause of an apply for the apply history.
func trigger(s *cluster.Snapshot, cfg *rendered) string {
	rec := s.Apply
	var changes []string
	for _, r := range s.Removals.Entries {
		if r.Destroyable && !slices.Contains(cfg.exclude, MachineAddress(r.Slot)) {
			changes = append(changes, fmt.Sprintf("remove %s (%s)", r.Slot, r.Reason))
		}
	}
	switch {
	case len(changes) > 0:
		return cluster.Summarize(changes)
	case rec.State == nil:
		return "first apply"
	case rec.Last != nil && rec.Approves(rec.Last.Plan):
		return fmt.Sprintf("plan %s approved by %s", rec.Approval.Plan, rec.Approval.By)
	case rec.Last != nil && strings.HasPrefix(rec.Last.Digest, cfg.digest):
		if rec.Last.Result != string(tofu.Succeeded) {
			return "retry"
		}
		return "machine availability changed"
	}
	for _, slot := range cfg.slots {
		if !slices.Contains(rec.Slots, slot) {
			changes = append(changes, "add "+slot)
		}
	}
	return cmp.Or(cluster.Summarize(changes), "spec changed")
}
