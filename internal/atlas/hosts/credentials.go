package hosts

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/pki"
)

// reasonRenewalFailing is the reason of the CertificateRenewed condition.
const reasonRenewalFailing = "RenewalFailing"

const (
	// renewalPatience is how long a host's renewals may fail before it needs attention.
	renewalPatience = time.Hour
	// failedRenewalInterval is how often a host whose renewal has failed is asked for another.
	failedRenewalInterval = time.Minute
	// maxTrusted bounds the CAs that are stored for a host. A host that is well behaved has at most two.
	maxTrusted = 4
)

// recordCredentials stores what a host has reported about its credentials, which may be nil, and sets its
// CertificateRenewed condition.
func recordCredentials(s *atlasv1.HostStatus, reported *metalv1.HostCredentials) {
	reported = cmp.Or(reported, &metalv1.HostCredentials{})
	c := atlasv1.HostCredentials{
		Issuer: fmt.Sprintf("%.80s", reported.Issuer), OldConnections: reported.OldConnections, RenewalError: fmt.Sprintf("%.500s", reported.RenewalError),
	}
	for _, ca := range reported.Trusted[:min(len(reported.Trusted), maxTrusted)] {
		c.Trusted = append(c.Trusted, fmt.Sprintf("%.80s", ca))
	}
	if c.RenewalError != "" {
		c.FailingSince = cmp.Or(s.Credentials.FailingSince, time.Now().UTC().Truncate(time.Second))
	}
	s.Credentials = c
	if c.RenewalError == "" || time.Since(c.FailingSince) < renewalPatience {
		atlas.RemoveCondition(&s.Readiness, atlasv1.ConditionCertificateRenewed)
		return
	}
	message := fmt.Sprintf("the host's certificate expires on %s, and the server then loses contact with it; its renewals fail: %s",
		reported.ExpiresAt.UTC().Format(time.DateOnly), c.RenewalError)
	atlas.SetCondition(&s.Readiness, atlasv1.ConditionCertificateRenewed, false, reasonRenewalFailing, message)
}

// hasDroppedCA reports whether a host no longer trusts the oldest CA in its stored credentials.
func hasDroppedCA(stored atlasv1.HostCredentials, reported *metalv1.HostCredentials) bool {
	return reported != nil && len(stored.Trusted) > 0 && !slices.Contains(reported.Trusted, stored.Trusted[0])
}

// renewalFor returns the request that brings a host with the credentials c up to date, and whether it needs one.
func (a *authorities) renewalFor(c *metalv1.HostCredentials) (request metalv1.CredentialsRenewal, needed bool) {
	mayLinger := a.Rotation.InProgress() && !a.Rotation.InterruptTransfers
	request.CloseOldConnections = c.OldConnections > 0 && !mayLinger
	current := c.Issuer == pki.Fingerprint(a.signer.X509()) && slices.Equal(c.Trusted, a.bundle.Fingerprints())
	return request, !current || request.CloseOldConnections || c.RenewalError != ""
}

// promptRenewal asks the host to renew its credentials if they are out of date. The request carries no CA:
// the host fetches that from the server, because the holder of a leaked CA could send this request too.
// It reports whether the host should be polled again soon.
func (x *session) promptRenewal(ctx context.Context, c *metalv1.HostCredentials) bool {
	if c == nil || x.config.CA == nil {
		return false
	}
	a := x.config.CA.loaded.Load() // the connection to the host has loaded it
	if a == nil {
		return false
	}
	request, needed := a.renewalFor(c)
	interval := pollInterval
	if c.RenewalError != "" && !request.CloseOldConnections {
		interval = failedRenewalInterval
	}
	tooSoon := x.promptedFor == a.stage && time.Since(x.promptedAt) < interval
	if !needed || tooSoon {
		return false
	}
	x.promptedFor = a.stage
	x.promptedAt = time.Now()
	ctx, cancel := context.WithTimeout(ctx, dialTimeout/2) // short, so that the host does not miss a poll
	defer cancel()
	if err := x.config.Connect(x.host).RenewCredentials(ctx, request); err != nil {
		x.config.Logger.Info("cannot ask a host to renew its certificate; will retry", "host", x.name, "error", err)
	}
	return true
}
