package rotation

import (
	"fmt"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
)

// minCertificateLife is the least time that remains on the certificate of a worker's Talos API. Talos
// issues it for 24 hours, and renews it every 12.
const minCertificateLife = 12 * time.Hour

// phases returns those that r goes through before it is complete.
//
// A worker learns the addresses of the control plane with the Kubernetes credentials that it booted with.
// Once those are replaced, it may be unable to reach trustd. The Talos CA therefore goes first, and every
// rotation ends with a reboot.
func phases(r *cloudv1.Rotation) []cloudv1.RotationPhase {
	list := []cloudv1.RotationPhase{cloudv1.RotationPending, cloudv1.RotationTrusting}
	if r.Talos {
		list = append(list, cloudv1.RotationSwitchingTalos, cloudv1.RotationRevokingTalos)
	}
	if r.Kubernetes {
		list = append(list, cloudv1.RotationSwitchingKubernetes, cloudv1.RotationRenewing, cloudv1.RotationRevokingKubernetes)
	}
	return append(list, cloudv1.RotationStaging, cloudv1.RotationRebooting)
}

// nextPhase returns the successor of the phase of r, which must be active.
func nextPhase(r *cloudv1.Rotation) cloudv1.RotationPhase {
	list := append(phases(r), cloudv1.RotationComplete)
	return list[slices.Index(list, r.Phase)+1]
}

// acceptsOldKubernetesCA reports whether r has replaced the Kubernetes CA, and has yet to revoke the old one.
func acceptsOldKubernetesCA(r *cloudv1.Rotation) bool {
	return r.Phase == cloudv1.RotationSwitchingKubernetes || r.Phase == cloudv1.RotationRenewing
}

// enter moves r to a phase, in which the tenant's secrets change from before to after.
func enter(r *cloudv1.Rotation, phase cloudv1.RotationPhase, before, after *talos.Secrets, now time.Time) {
	r.Phase = phase
	r.SecretsDigest = after.Digest()
	r.Retired = slices.Concat(r.Retired, before.Retired(after))
	switch phase {
	case cloudv1.RotationSwitchingTalos:
		r.AcceptedTalosCA = string(before.TalosCA())
	case cloudv1.RotationRevokingTalos:
		r.AcceptedTalosCA = ""
	case cloudv1.RotationSwitchingKubernetes:
		r.AcceptedKubernetesCA = string(before.KubernetesCA())
	case cloudv1.RotationRevokingKubernetes:
		r.AcceptedTalosCA = "" // An adoption may have skipped the phases of the Talos CA.
		r.AcceptedKubernetesCA = ""
	case cloudv1.RotationComplete:
		r.FinishedAt = new(now.UTC().Truncate(time.Second))
		r.WorkerDeadline = nil
	}
}

// setWorkerDeadline starts the deadline of r if its phase is the first that may keep workers from renewing
// their certificates. Cluster discovery lets them find trustd without Kubernetes.
func setWorkerDeadline(r *cloudv1.Rotation, discovery cloudv1.ClusterDiscovery, now time.Time) {
	losesAddresses := r.Phase == cloudv1.RotationSwitchingKubernetes && discovery.Disabled
	if r.WorkerDeadline == nil && (losesAddresses || r.Phase == cloudv1.RotationRebooting) {
		r.WorkerDeadline = new(now.Add(minCertificateLife).UTC().Truncate(time.Minute))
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
		cloudv1.RotationPending:             "checking the machines",
		cloudv1.RotationTrusting:            "trusting the new CAs",
		cloudv1.RotationSwitchingTalos:      "switching to the new Talos CA",
		cloudv1.RotationRevokingTalos:       "revoking the old Talos CA",
		cloudv1.RotationSwitchingKubernetes: "switching to the new Kubernetes CA",
		cloudv1.RotationRenewing:            "renewing the kubelets' certificates",
		cloudv1.RotationRevokingKubernetes:  "revoking the old Kubernetes CA",
		cloudv1.RotationStaging:             "staging the new trustd token",
		cloudv1.RotationRebooting:           "rebooting with the new trustd token",
	}
	list := phases(r)
	return fmt.Sprintf("step %d of %d, %s", slices.Index(list, r.Phase)+1, len(list), activities[r.Phase])
}
