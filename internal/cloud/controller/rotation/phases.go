package rotation

import (
	"fmt"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
)

// phases returns those that r goes through before it is complete.
func phases(r *cloudv1.Rotation) []cloudv1.RotationPhase {
	list := []cloudv1.RotationPhase{cloudv1.RotationPending, cloudv1.RotationTrusting, cloudv1.RotationSwitching}
	if r.Kubernetes {
		list = append(list, cloudv1.RotationRenewing)
	}
	list = append(list, cloudv1.RotationRevoking)
	if r.Talos {
		list = append(list, cloudv1.RotationStaging, cloudv1.RotationRebooting)
	}
	return list
}

// nextPhase returns the successor of the phase of r, which must be active.
func nextPhase(r *cloudv1.Rotation) cloudv1.RotationPhase {
	list := append(phases(r), cloudv1.RotationComplete)
	return list[slices.Index(list, r.Phase)+1]
}

// usesPrepared reports whether the secrets that the preceding phase has prepared take effect in phase.
func usesPrepared(phase cloudv1.RotationPhase) bool {
	return phase == cloudv1.RotationSwitching || phase == cloudv1.RotationRebooting
}

// phasesOutOldCAs reports whether machines use the new CAs, while some may still accept the old ones.
func phasesOutOldCAs(r *cloudv1.Rotation) bool {
	return r.Phase == cloudv1.RotationSwitching || r.Phase == cloudv1.RotationRenewing || r.Phase == cloudv1.RotationRevoking
}

// enter moves r to a phase, in which the tenant's secrets change from before to after.
func enter(r *cloudv1.Rotation, phase cloudv1.RotationPhase, before, after *talos.Secrets, now time.Time) {
	r.Phase = phase
	r.SecretsDigest = after.Digest()
	r.Retired = slices.Concat(r.Retired, before.Retired(after))
	switch phase {
	case cloudv1.RotationSwitching:
		accept(r, before)
	case cloudv1.RotationRevoking:
		r.AcceptedTalosCA = ""
		r.AcceptedKubernetesCA = ""
	case cloudv1.RotationComplete:
		r.FinishedAt = new(now.UTC().Truncate(time.Second))
	}
}

// accept makes machines accept those CAs of other that r replaces.
func accept(r *cloudv1.Rotation, other *talos.Secrets) {
	if r.Talos {
		r.AcceptedTalosCA = string(other.TalosCA())
	}
	if r.Kubernetes {
		r.AcceptedKubernetesCA = string(other.KubernetesCA())
	}
}

// describe says what happens in the phase of r.
func describe(r *cloudv1.Rotation) string {
	if !r.Active() {
		return "removing replaced credentials from Kubernetes"
	}
	activities := map[cloudv1.RotationPhase]string{
		cloudv1.RotationPending:   "checking the machines",
		cloudv1.RotationTrusting:  "trusting the new CAs",
		cloudv1.RotationSwitching: "switching to the new CAs",
		cloudv1.RotationRenewing:  "renewing the kubelets' certificates",
		cloudv1.RotationRevoking:  "revoking the old CAs",
		cloudv1.RotationStaging:   "staging the new trustd token",
		cloudv1.RotationRebooting: "rebooting with the new trustd token",
	}
	list := phases(r)
	return fmt.Sprintf("step %d of %d, %s", slices.Index(list, r.Phase)+1, len(list), activities[r.Phase])
}
