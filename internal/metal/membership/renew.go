package membership

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/retry"
)

const (
	// checkInterval bounds every wait, because timers do not follow changes of the clock.
	checkInterval = time.Hour
	firstRetry    = 5 * time.Second
	// announceInterval is how long the server may ignore a host before the host calls it.
	announceInterval = 20 * time.Second
)

// announce calls renew regularly while the host is unattended. It logs a lasting failure once an hour.
func announce(ctx context.Context, logger *slog.Logger, unattended func() time.Duration, renew func(context.Context) error) {
	var (
		loggedCode string
		loggedAt   time.Time
	)
	for wait := announceInterval; ; {
		select {
		case <-ctx.Done():
			return
		case <-time.After(wait):
		}
		wait = announceInterval
		if unattended() < announceInterval {
			continue
		}
		err := renew(ctx)
		code := metal.ErrorCode(err)
		if code == "Forbidden" {
			wait = checkInterval
		}
		isNew := code != loggedCode || time.Since(loggedAt) >= checkInterval
		if err != nil && isNew && ctx.Err() == nil {
			logger.WarnContext(ctx, "the server does not manage this host; its VMs keep running", "error", err)
			loggedCode, loggedAt = code, time.Now()
		}
	}
}

func (d Dir) run(ctx context.Context, logger *slog.Logger, requested <-chan struct{}, renew func(context.Context) error) {
	backoff := retry.NewBackOff(firstRetry, checkInterval)
	for pending := true; ; {
		wait := checkInterval
		if pending || d.isDue() {
			err := renew(ctx)
			pending = err != nil
			switch {
			case ctx.Err() != nil:
				return
			case err == nil:
				backoff.Reset()
				logger.InfoContext(ctx, "renewed the host certificate")
			case metal.ErrorCode(err) == "Forbidden":
				logger.ErrorContext(ctx, `this host was removed from its region; its VMs keep running; `+
					`to add it again, run "metald join" with a new token`, "error", err)
			default:
				wait = backoff.NextBackOff()
				logger.WarnContext(ctx, "failed to renew the host certificate", "error", err, "retry_in", wait.String())
			}
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(wait):
		case <-requested:
			pending = true
		}
	}
}

// isDue reports whether the certificate is unreadable or has at most a third of its validity left.
func (d Dir) isDue() bool {
	data, err := os.ReadFile(d.Files().Certificate)
	if err != nil {
		return true
	}
	c, err := pki.ParseCertificate(data)
	return err != nil || time.Until(c.NotAfter) <= c.NotAfter.Sub(c.NotBefore)/3
}

// renew replaces the certificate, and the CAs if the server is rotating them. It reads the membership anew,
// because the host may have joined again.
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
	region, err := d.Connect(m)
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
	return d.saveCredentials(offered, issued.Certificate)
}
