package identity

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"golang.org/x/crypto/bcrypt"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/store"
)

// SessionTTL is the lifetime of a session.
const SessionTTL = 12 * time.Hour

const defaultBcryptCost = 12

// Config configures a [Service]. Store and Logger are required.
type Config struct {
	Store  store.Store
	Logger *slog.Logger
	// SigningKey is the 256-bit key for credentials. The default is random, so that credentials do
	// not survive a restart. The key is not enough to forge a credential, which also needs a random ID
	// of which only the hash is stored.
	SigningKey []byte
	// BcryptCost is the cost of new password hashes.
	BcryptCost int
	Now        func() time.Time
}

// Service manages users, sessions and API tokens, and verifies credentials. It is safe for
// concurrent use.
type Service struct {
	config  Config
	signer  *signer
	cache   principalCache
	limiter loginLimiter
	// hashing limits concurrent bcrypt operations.
	hashing *semaphore.Weighted
	// decoy is the hash checked for unknown users, so that their logins take just as long.
	decoy []byte
	// used queues uses of API tokens for Run. lastQueued holds the time of each token's latest
	// queued use.
	used       chan usage
	lastQueued *lru.Cache[string, time.Time]
}

// New returns a service. Call [Service.Run] to start its background work.
func New(config Config) (*Service, error) {
	config.BcryptCost = cmp.Or(config.BcryptCost, defaultBcryptCost)
	if config.Now == nil {
		config.Now = time.Now
	}
	key := config.SigningKey
	if len(key) == 0 {
		key = make([]byte, 32)
		_, _ = rand.Read(key)
	}
	decoy, err := bcrypt.GenerateFromPassword([]byte(rand.Text()), config.BcryptCost)
	if err != nil {
		return nil, fmt.Errorf("generate decoy password hash: %w", err)
	}
	return &Service{
		config:     config,
		signer:     newSigner(key, config.Now),
		cache:      principalCache{entries: newLRU[[sha256.Size]byte, *Principal]()},
		limiter:    newLoginLimiter(config.Now),
		hashing:    semaphore.NewWeighted(int64(runtime.GOMAXPROCS(0))),
		decoy:      decoy,
		used:       make(chan usage, 256),
		lastQueued: newLRU[string, time.Time](),
	}, nil
}

// Bootstrap creates the user "admin" if there are no users. If it does so and password is empty, it
// generates a password and returns it.
func (s *Service) Bootstrap(ctx context.Context, password string) (generated string, err error) {
	users := 0
	err = s.config.Store.View(ctx, func(r store.Reader) error {
		_, users, err = Users.List(r, store.Query{Limit: 1})
		return err
	})
	if err != nil || users > 0 {
		return "", err
	}
	if password == "" {
		generated = rand.Text()
	}
	switch _, err := s.CreateUser(ctx, "admin", RoleAdmin, cmp.Or(password, generated)); {
	case errors.Is(err, store.ErrExists): // a concurrent call created it
		return "", nil
	case err != nil:
		return "", fmt.Errorf("create the initial administrator: %w", err)
	}
	s.config.Logger.Info("created the initial administrator", slog.String("user", "admin"))
	return generated, nil
}

// Run keeps the credential cache current, records the use of API tokens, and deletes expired
// sessions until ctx is done.
func (s *Service) Run(ctx context.Context) error {
	group, ctx := errgroup.WithContext(ctx)
	group.Go(panics.Guard(func() error {
		s.watchCredentials(ctx)
		return nil
	}))
	group.Go(panics.Guard(func() error { return s.maintain(ctx) }))
	return group.Wait()
}

// maintain records the use of API tokens and deletes expired sessions until ctx is done.
func (s *Service) maintain(ctx context.Context) error {
	sweep := time.NewTicker(10 * time.Minute)
	defer sweep.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case u := <-s.used:
			if err := s.recordUse(ctx, u); err != nil && ctx.Err() == nil {
				s.config.Logger.Warn("failed to record API token use", slog.String("token", u.token), slog.Any("error", err))
			}
		case <-sweep.C:
			if n, err := s.Sweep(ctx); err != nil && ctx.Err() == nil {
				s.config.Logger.Warn("failed to delete expired sessions", slog.Any("error", err))
			} else if n > 0 {
				s.config.Logger.Debug("deleted expired sessions", slog.Int("count", n))
			}
		}
	}
}

// Sweep deletes expired sessions and returns their number.
func (s *Service) Sweep(ctx context.Context) (removed int, err error) {
	const page = 500
	var expired []string
	err = s.config.Store.View(ctx, func(r store.Reader) error {
		sessions, _, err := Sessions.List(r, store.Query{})
		for _, session := range sessions {
			if s.expired(session.Spec) {
				expired = append(expired, session.Name)
			}
		}
		return err
	})
	for len(expired) > 0 && err == nil {
		n := min(page, len(expired))
		err = s.config.Store.Update(ctx, func(tx store.Tx) error { return deleteAll(tx, Sessions.Kind.Name, expired[:n]) })
		if err == nil {
			expired = expired[n:]
			removed += n
		}
	}
	return removed, err
}

// deleteAll deletes the named objects, ignoring those that do not exist.
func deleteAll(tx store.Tx, kind string, names []string) error {
	for _, name := range names {
		if _, err := tx.Delete(kind, name, 0); err != nil && !errors.Is(err, store.ErrNotFound) {
			return err
		}
	}
	return nil
}
