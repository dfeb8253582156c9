package atlas

import "time"

// The routes of the regional CA.
const (
	RegionCAPath       = "/api/v1/region-ca"      // GET a RegionCA
	RotateRegionCAPath = RegionCAPath + "/rotate" // POST CARotationOptions, get a RegionCA
)

// RegionCA describes the CA with which the server and the hosts authenticate each other.
type RegionCA struct {
	Fingerprint string        `json:"fingerprint" doc:"The digest of the public key of the CA that issues certificates, as sha256:HEX."`
	ExpiresAt   time.Time     `json:"expiresAt" doc:"When that CA expires."`
	Warning     string        `json:"warning,omitempty" doc:"Why the CA needs attention, and what to do."`
	Rotation    *CARotation   `json:"rotation,omitempty" doc:"The latest rotation, if there has been one."`
	Pending     []PendingHost `json:"pending,omitempty" doc:"The hosts that have not completed the rotation's phase. Once it is complete, the skipped hosts that have not returned."`
}

// CARotationOptions says what a rotation need not wait for. An option cannot be withdrawn.
type CARotationOptions struct {
	SkipOffline        bool `json:"skipOffline,omitempty" doc:"Do not wait for hosts that the server cannot reach. They trust the old CA until they return."`
	InterruptTransfers bool `json:"interruptTransfers,omitempty" doc:"Do not wait for migrations and volume moves that began under the old CA, but close their connections."`
}

// CARotation is the replacement of the regional CA.
type CARotation struct {
	CARotationOptions
	Phase       CAPhase   `json:"phase" enum:"Trusting,Reissuing,Retiring,Complete" doc:"Hosts first trust both CAs, then get certificates from the new one, and then drop the old one."`
	StartedAt   time.Time `json:"startedAt" doc:"When the new CA was created."`
	CompletedAt time.Time `json:"completedAt,omitzero" doc:"When the last host that was waited for dropped the old CA."`
}

// InProgress reports whether r, which may be nil, has yet to complete.
func (r *CARotation) InProgress() bool { return r != nil && r.Phase != CAComplete }

// CAPhase is a phase of a [CARotation].
type CAPhase string

// The phases of a rotation, in order.
const (
	CATrusting  CAPhase = "Trusting"
	CAReissuing CAPhase = "Reissuing"
	CARetiring  CAPhase = "Retiring"
	CAComplete  CAPhase = "Complete"
)

// PendingHost is a host that is behind in a rotation.
type PendingHost struct {
	Name    string `json:"name" doc:"The host's name."`
	Skipped bool   `json:"skipped,omitempty" doc:"Whether the rotation goes on without the host."`
	Message string `json:"message,omitempty" doc:"What holds the host up, and what to do. Absent if it is about to catch up."`
}

// HostCredentials is what a host last reported about its certificate and the CAs that it trusts.
type HostCredentials struct {
	Trusted        []string  `json:"trusted,omitempty" doc:"The fingerprints of the CAs that the host trusts, oldest first."`
	Issuer         string    `json:"issuer,omitempty" doc:"The fingerprint of the CA that issued its certificate."`
	OldConnections int       `json:"oldConnections,omitempty" doc:"The number of open connections from other hosts whose CA it no longer trusts."`
	RenewalError   string    `json:"renewalError,omitempty" doc:"Why its last renewal failed."`
	FailingSince   time.Time `json:"failingSince,omitzero" doc:"Since when its renewals have been failing."`
}

// ConditionCertificateRenewed is present, and False, while a host's renewals keep failing.
const ConditionCertificateRenewed = "CertificateRenewed"
