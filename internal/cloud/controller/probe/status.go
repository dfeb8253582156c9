package probe

import (
	"cmp"
	"errors"
	"strings"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// readyGracePeriod is how long a configured machine may be unready before lastError says why.
const readyGracePeriod = time.Minute

// outcome is the result of a probe. If err is set, all other fields except installing are zero.
type outcome struct {
	err          error
	installing   bool // an installation explains err
	observed     *machineapi.Observation
	upToDate     bool      // the machine runs its desired configuration
	unreadySince time.Time // zero unless it is configured but not ready
}

// nextStatus returns the status of m after a probe.
func nextStatus(m *cloud.Machine, out outcome, now time.Time, unreachableAfter time.Duration) cloudv1.MachineStatus {
	old, s := m.Status, m.Status
	s.Connected = true
	s.DisconnectedAt = nil
	s.LastError = ""
	switch o := out.observed; {
	case errors.Is(out.err, errNoCredentials):
		s.Stage = cloudv1.StageConfiguring
		s.Ready = false
		s.Maintenance = false
	case out.err != nil:
		s.Connected = false
		s.LastError = access.Cause(out.err)
		if _, wrong := errors.AsType[*machineapi.WrongMachineError](out.err); wrong {
			s.LastError += "; if the machine has moved, edit spec.managementAddress; if parts of it were replaced, annotate it with " +
				cloudv1.AnnotationAcceptHardware + "=true"
		}
		s.DisconnectedAt = cmp.Or(old.DisconnectedAt, new(now.UTC().Truncate(time.Second)))
		s.Ready = s.Ready && now.Sub(*s.DisconnectedAt) < unreachableAfter
		if out.installing {
			s.Stage = cloudv1.StageInstalling
			s.LastError = ""
		} else if s.Stage == cloudv1.StageInstalling {
			s.LastError = "machine has not returned from its installation; check its console and boot order: " + s.LastError
		}
	default:
		s.Stage = o.Stage
		s.Ready = o.Ready
		s.Maintenance = o.Maintenance
		s.Role = o.Role
		s.KubernetesVersion = o.KubernetesVersion
		s.TalosVersion = o.TalosVersion
		s.ConfigUpToDate = out.upToDate
		s.ConfigDigest = o.ConfigDigest
		if o.Role != "" && len(talos.SuitableDisks(o.Hardware.BlockDevices)) > 1 {
			s.HadDataDisks = true
		}
		s.Hardware = o.Hardware
		s.Network = o.Network
		s.Schematic = o.Schematic
		if o.BootID != old.BootID { // After a reboot, Talos reads its Node again.
			s.NodeRegistered = false
			s.NodeUnreachable = false
		}
		if o.BootID != old.BootID && o.Role == cloudv1.RoleControlPlane && cloud.Assigned(m) {
			s.APIServerError = "it has not been probed since the machine booted"
		}
		s.BootID = o.BootID
		s.Platform = o.Platform
		s.SecureBoot = o.SecureBoot
		if !out.unreadySince.IsZero() && now.Sub(out.unreadySince) >= readyGracePeriod && len(o.Unmet) > 0 {
			s.LastError = "not ready: " + strings.Join(o.Unmet, "; ")
		}
	}
	if (cloud.Assigned(m) || m.Deleting()) && (old.Stage == cloudv1.StageRemoving || old.Stage == cloudv1.StageUpdating) {
		s.Stage, s.Ready, s.LastError = old.Stage, old.Ready, old.LastError // owned by the tenant controller
	}
	if !cloud.Assigned(m) {
		s.ObservedGeneration = m.Generation
		s.Conditions = cluster.WithConditions(s.Conditions, now, meta.Condition{
			Type: meta.ConditionReady, Status: meta.ConditionFalse, Reason: "Unassigned", Message: "machine does not belong to a tenant",
		})
	}
	return s
}
