package membership

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"slices"
	"sync/atomic"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/pki"
)

const (
	// renewInterval is how long a host can still trust a TLS key or a CA that the server has replaced. It must not
	// depend on the server's polls, which the holder of the old CA can imitate.
	renewInterval = time.Minute
	// retryInterval applies after a failure, and while the server does not poll the host.
	retryInterval = 20 * time.Second
	// quietInterval is how often a lasting failure is logged, and a removed host tries again.
	quietInterval = time.Hour
)

// renewRegularly calls renew at once, then at the intervals above and on request, until ctx is done.
func renewRegularly(ctx context.Context, logger *slog.Logger, requested <-chan struct{}, unattended func() time.Duration, renew func(context.Context) error) {
	var (
		loggedCode string
		loggedAt   time.Time
	)
	for ctx.Err() == nil {
		err := renew(ctx)
		code := metal.ErrorCode(err)
		alreadyLogged := code == loggedCode && time.Since(loggedAt) < quietInterval
		switch {
		case ctx.Err() != nil:
			return
		case err == nil && !loggedAt.IsZero():
			logger.InfoContext(ctx, "renewed the host certificate")
			loggedAt = time.Time{}
		case err == nil || alreadyLogged:
		case code == "Forbidden":
			logger.ErrorContext(ctx, `this host was removed from its region; its VMs keep running; `+
				`to add it again, run "metald join" with a new token`, "error", err)
			loggedCode, loggedAt = code, time.Now()
		default:
			logger.WarnContext(ctx, "failed to renew the host certificate; its VMs keep running; will retry", "error", err)
			loggedCode, loggedAt = code, time.Now()
		}
		awaitRenewal(ctx, requested, unattended, err)
	}
}

// awaitRenewal returns when the next renewal is due, or ctx is done. last is the result of the previous one.
func awaitRenewal(ctx context.Context, requested <-chan struct{}, unattended func() time.Duration, last error) {
	interval := retryInterval
	if metal.ErrorCode(last) == "Forbidden" {
		interval = quietInterval
	}
	for waited := interval; ; waited += interval {
		select {
		case <-ctx.Done():
			return
		case <-requested:
			return
		case <-time.After(interval):
		}
		if last != nil || waited >= renewInterval || unattended() >= retryInterval {
			return
		}
	}
}

// renew brings the certificate, the CAs and the pinned key of the server up to date. It reads the membership
// anew, because the host may have joined again.
func (d Dir) renew(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	m, err := d.Load()
	if err != nil {
		return err
	}
	if m == nil {
		return errors.New(d.RecordPath() + " was deleted")
	}
	var newPin atomic.Pointer[string] // the handshake can outlast the request
	region, err := d.connect(m, func(fingerprint string) { newPin.Store(&fingerprint) })
	if err != nil {
		return fmt.Errorf("configure the connection to the server: %w", err)
	}
	key, err := os.ReadFile(d.Files().Key)
	if err != nil {
		return fmt.Errorf("read the host key: %w", err)
	}
	csr, err := pki.NewCSR(m.Name, key)
	if err != nil {
		return fmt.Errorf("create certificate request: %w", err)
	}
	current, _ := os.ReadFile(d.Files().Certificate) // a server that knows the host does not need it
	request := atlasv1.RenewRequest{CSR: string(csr), Certificate: string(current), APIPort: m.Registration.APIPort}
	issued, err := region.Renew(ctx, request)
	if fingerprint := newPin.Load(); fingerprint != nil {
		if err := d.repin(m.Fingerprint, *fingerprint); err != nil {
			return fmt.Errorf("pin the server's new TLS key: %w", err)
		}
	}
	if err != nil {
		return fmt.Errorf("request a certificate: %w", err)
	}
	offered, err := parseIssued(issued, key)
	if err != nil {
		return err
	}
	trusted, err := d.loadTrust()
	if err != nil {
		return err
	}
	if proof := trusted.retirement(offered); proof != nil {
		request.Endorsement = string(pki.Bundle{proof}.PEM())
		_, _ = region.Renew(ctx, request) // only to warn the server; the next renewal does that again
		return errRetiredCA
	}
	if !trusted.leadsTo(offered) {
		return errors.New(`the server returned a certificate that is not signed by the regional CA or a successor of it; ` +
			`if the server was restored or installed again, run "metald join --force" with a new token`)
	}
	if err := trusted.checkClock(offered); err != nil {
		return err
	}
	if isEquivalent(current, []byte(issued.Certificate), offered.cas) {
		return d.saveCredentials(offered, string(current))
	}
	return d.saveCredentials(offered, issued.Certificate)
}

// isEquivalent reports whether the PEM certificate issued adds nothing to current. The server extends
// a certificate only once a month, so most renewals need not write to the disk.
func isEquivalent(current, issued []byte, cas pki.Bundle) bool {
	a, errA := pki.ParseCertificate(current)
	b, errB := pki.ParseCertificate(issued)
	if errA != nil || errB != nil {
		return false
	}
	sameHolder := a.Subject.CommonName == b.Subject.CommonName && pki.Fingerprint(a) == pki.Fingerprint(b)
	sameAddress := slices.EqualFunc(a.IPAddresses, b.IPAddresses, net.IP.Equal)
	return sameHolder && sameAddress && a.NotAfter.Equal(b.NotAfter) && cas.IssuerOf(a) == cas.IssuerOf(b)
}
