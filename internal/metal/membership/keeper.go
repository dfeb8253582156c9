package membership

import (
	"context"
	"log/slog"
	"sync"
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
	// renewing keeps a late response from replacing a newer one.
	renewing sync.Mutex
}

// NewKeeper returns a Keeper for credentials, which were loaded from the files in dir.
func NewKeeper(dir Dir, credentials *pki.Credentials) *Keeper {
	return &Keeper{dir: dir, credentials: credentials, requested: make(chan struct{}, 1)}
}

// Run renews the host's certificate until ctx is done: whenever a third of its validity is left, after
// [Keeper.Renew], and at startup, to detect that the host was removed while it was down.
//
// It also renews while unattended, the time since the server's last poll, is long. That is how a server
// whose database is older than the host's join learns of the host if no other one mentions it, and how a
// host catches up with a rotation of the CA that it has missed.
func (k *Keeper) Run(ctx context.Context, logger *slog.Logger, unattended func() time.Duration) error {
	var running sync.WaitGroup
	running.Go(func() { k.dir.run(ctx, logger, k.requested, k.renew) })
	running.Go(func() { announce(ctx, logger, unattended, k.renew) })
	running.Go(func() { k.dir.followServerKey(ctx) })
	running.Wait()
	return nil
}

func (k *Keeper) renew(ctx context.Context) error {
	k.renewing.Lock()
	defer k.renewing.Unlock()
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
