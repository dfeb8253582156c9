package membership

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/atomicfile"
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

// Run renews the host's certificate until ctx is done: whenever a third of its validity is left, and
// at startup, to detect that the host was removed while it was down.
//
// It also renews while unattended, the time since the server's last poll, is long. That is how a server
// whose database is older than the host's join learns of the host if no other one mentions it.
func (d Dir) Run(ctx context.Context, logger *slog.Logger, unattended func() time.Duration) error {
	var running sync.WaitGroup
	running.Go(func() { d.run(ctx, logger, d.renew) })
	running.Go(func() { announce(ctx, logger, unattended, d.renew) })
	running.Go(func() { d.followServerKey(ctx) })
	running.Wait()
	return nil
}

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

func (d Dir) run(ctx context.Context, logger *slog.Logger, renew func(context.Context) error) {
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

// renew replaces the certificate, but never the CA. It reads the membership anew, because the host
// may have joined again.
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
	issued, err := region.Renew(ctx, atlasv1.RenewRequest{CSR: string(csr), Certificate: string(current), APIPort: m.Registration.APIPort})
	if err != nil {
		return fmt.Errorf("request a certificate: %w", err)
	}
	ca, err := os.ReadFile(d.Files().CA)
	if err != nil {
		return fmt.Errorf("read the regional CA: %w", err)
	}
	if err := checkCertificate([]byte(issued.Certificate), key, ca); err != nil {
		return err
	}
	if err := atomicfile.Write(d.Files().Certificate, []byte(issued.Certificate), 0o600); err != nil {
		return fmt.Errorf("save the host certificate: %w", err)
	}
	return nil
}
