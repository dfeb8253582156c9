package membership

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/pki"
)

// Keeper keeps the credentials of a joined host current, and describes them to the server.
type Keeper struct {
	dir         Dir
	credentials *pki.Credentials
	requested   chan struct{}
	// failure is the error of the last renewal, or nil.
	failure atomic.Pointer[error]
}

// NewKeeper returns a Keeper for credentials, which were loaded from the files in dir.
func NewKeeper(dir Dir, credentials *pki.Credentials) *Keeper {
	return &Keeper{dir: dir, credentials: credentials, requested: make(chan struct{}, 1)}
}

// Run renews the host's credentials until ctx is done: at startup, every minute, and after [Keeper.Renew].
//
// It renews sooner while unattended, the time since the server's last poll, is long. That is how a server
// whose database is older than the host's join learns of the host if no other one mentions it.
func (k *Keeper) Run(ctx context.Context, logger *slog.Logger, unattended func() time.Duration) error {
	renewRegularly(ctx, logger, k.requested, unattended, k.renew)
	return nil
}

func (k *Keeper) renew(ctx context.Context) error {
	err := k.dir.renew(ctx)
	k.credentials.Reload() // closes the connections of a CA that was dropped
	if err != nil {
		k.failure.Store(&err)
		return err
	}
	k.failure.Store(nil)
	return nil
}

// Renew starts a renewal, and does not wait for it.
func (k *Keeper) Renew(request metalv1.CredentialsRenewal) {
	if request.CloseOldConnections {
		k.credentials.CloseLingering()
	}
	select {
	case k.requested <- struct{}{}:
	default:
	}
}

// Report describes the credentials in use.
func (k *Keeper) Report() *metalv1.HostCredentials {
	s := k.credentials.Reload()
	report := &metalv1.HostCredentials{Trusted: s.Trusted, Issuer: s.Issuer, ExpiresAt: s.ExpiresAt, OldConnections: s.Lingering}
	if err := k.failure.Load(); err != nil {
		report.RenewalError = (*err).Error()
	}
	return report
}
