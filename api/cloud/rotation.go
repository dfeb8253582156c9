package cloud

import "time"

// RotationPhase is a stage of a [Rotation].
type RotationPhase string

// The phases of a rotation, in order. Each ends once every machine has gone through it.
const (
	RotationPending             RotationPhase = "pending"              // nothing has changed yet
	RotationTrusting            RotationPhase = "trusting"             // machines accept the new CAs too
	RotationSwitchingTalos      RotationPhase = "switching-talos"      // machines use the new Talos CA, and accept the old one too
	RotationRevokingTalos       RotationPhase = "revoking-talos"       // machines stop accepting the old Talos CA
	RotationSwitchingKubernetes RotationPhase = "switching-kubernetes" // machines use the new Kubernetes CA, and accept the old one too
	RotationRenewing            RotationPhase = "renewing"             // workers replace their kubelets' certificates
	RotationRevokingKubernetes  RotationPhase = "revoking-kubernetes"  // machines stop accepting the old Kubernetes CA
	RotationStaging             RotationPhase = "staging"              // workers store the new trustd token for their next boot
	RotationRebooting           RotationPhase = "rebooting"            // machines reboot with that token
	RotationComplete            RotationPhase = "complete"
	RotationCanceled            RotationPhase = "canceled"
)

// ConditionRotating is True while a tenant's credentials are being replaced, and reports the progress.
const ConditionRotating = "Rotating"

// ReasonRotating is the reason of the Applied and Rotating conditions while a rotation proceeds. The reason
// of Rotating is ReasonWaiting while the rotation may need the operator's help.
const ReasonRotating = "Rotating"

// AdoptTimeout limits the adoption of a cluster's credentials.
const AdoptTimeout = 2 * time.Minute

// RotationRequest selects the CAs that a rotation replaces. If neither field is set, both apply. Every
// rotation also replaces the trustd token, renews the certificate of the etcd CA, and reboots the machines.
type RotationRequest struct {
	Talos      bool `json:"talos,omitempty" doc:"Replace the Talos CA."`
	Kubernetes bool `json:"kubernetes,omitempty" doc:"Replace the Kubernetes CA, the aggregator CA, the service account key and the bootstrap token. Pods that use the Kubernetes API restart."`
}

// AdoptRequest asks the server to take over the credentials that a tenant's cluster runs with.
type AdoptRequest struct {
	Talosconfig string `json:"talosconfig,omitempty" doc:"The contents of a talosconfig file with the role os:admin. Required if the Talos CA has changed. It is not stored."`
}

// Rotation is the replacement of a tenant's CAs, keys and tokens.
type Rotation struct {
	ID string `json:"id" doc:"Identifies the rotation."`
	RotationRequest
	Phase       RotationPhase `json:"phase" doc:"One of pending, trusting, switching-talos, revoking-talos, switching-kubernetes, renewing, revoking-kubernetes, staging, rebooting, complete or canceled."`
	Adopted     bool          `json:"adopted,omitempty" doc:"Whether the new credentials were read from the cluster instead of being generated."`
	RequestedBy string        `json:"requestedBy" doc:"The user who requested it."`
	RequestedAt time.Time     `json:"requestedAt" doc:"When it was requested."`
	FinishedAt  *time.Time    `json:"finishedAt,omitempty" doc:"When it was completed or canceled."`

	WorkerDeadline *time.Time `json:"workerDeadline,omitempty" doc:"From when talosctl may be unable to reach the workers that have not rebooted, because their certificates have expired. The server still reaches them. It is set only while workers may be unable to renew those certificates."`

	AcceptedTalosCA      string   `json:"acceptedTalosCA,omitempty" doc:"The PEM certificate of a Talos CA that machines accept in this phase, besides the one that they use."`
	AcceptedKubernetesCA string   `json:"acceptedKubernetesCA,omitempty" doc:"The same for the Kubernetes CA."`
	SecretsDigest        string   `json:"secretsDigest,omitempty" doc:"An opaque digest of the tenant's current secrets."`
	Retired              []string `json:"retired,omitempty" doc:"Opaque digests of the secrets that this and earlier rotations have replaced. The server overwrites no others on a machine."`
}

// Active reports whether r is neither complete nor canceled. r may be nil.
func (r *Rotation) Active() bool {
	return r != nil && r.Phase != RotationComplete && r.Phase != RotationCanceled
}

// Cancelable reports whether r is active and no machine uses its new credentials yet. r may be nil.
func (r *Rotation) Cancelable() bool {
	return r != nil && (r.Phase == RotationPending || r.Phase == RotationTrusting)
}
