package identity

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	maxTokenBytes = 4096
	// usageInterval is the minimum time between updates of an API token's lastUsed.
	usageInterval = time.Minute
)

// Verify returns the principal of a session or API token, or [ErrUnauthenticated].
func (s *Service) Verify(ctx context.Context, token string) (*Principal, error) {
	if token == "" || len(token) > maxTokenBytes {
		return nil, fmt.Errorf("%w: credential is missing or too long", ErrUnauthenticated)
	}
	p, err := s.cache.get(token, func() (*Principal, error) { return s.resolve(ctx, token) })
	if err != nil {
		return nil, err
	}
	now := s.config.Now()
	if !now.Before(p.ExpiresAt) {
		return nil, fmt.Errorf("%w: credential expired", ErrUnauthenticated)
	}
	if p.Kind == KindToken {
		s.queueUse(usage{token: p.TokenID, at: now})
	}
	return p, nil
}

// resolve verifies a token against the store.
func (s *Service) resolve(ctx context.Context, token string) (*Principal, error) {
	c, err := s.signer.verify(token)
	if err != nil {
		return nil, err
	}
	p := &Principal{User: c.Subject, UID: c.UserUID, Kind: c.Kind, TokenID: c.Record}
	err = s.config.Store.View(ctx, func(r store.Reader) error {
		rec, err := credential(r, c.Kind, c.Record)
		if err != nil {
			return err
		}
		user, err := Users.Get(r, c.Subject)
		if err != nil {
			return err
		}
		if !sameHash(rec.IDHash, hashID(c.ID)) || user.UID != c.UserUID || rec.UserUID != user.UID || user.Deleting() {
			return ErrUnauthenticated
		}
		p.Role = Role(user.Spec.Role)
		p.SSO = user.Status.SSO != nil
		p.ExpiresAt = expiry(rec)
		return nil
	})
	if errors.Is(err, store.ErrNotFound) || errors.Is(err, ErrUnauthenticated) {
		return nil, fmt.Errorf("%w: credential revoked", ErrUnauthenticated)
	}
	if err != nil {
		return nil, fmt.Errorf("look up credential: %w", err)
	}
	return p, nil
}

func credential(r store.Reader, kind CredentialKind, name string) (spec identityv1.APITokenSpec, err error) {
	storedKinds := map[CredentialKind]string{KindSession: Sessions.Kind.Name, KindToken: Tokens.Kind.Name}
	storedKind, ok := storedKinds[kind]
	if !ok {
		return spec, ErrUnauthenticated
	}
	obj, err := r.Get(storedKind, name)
	if err != nil {
		return spec, err
	}
	if err := json.Unmarshal(obj.Spec, &spec); err != nil {
		return spec, fmt.Errorf("decode %s %q: %w", storedKind, name, err)
	}
	return spec, nil
}

// usage is one use of an API token.
type usage struct {
	token string
	at    time.Time
}

func (s *Service) queueUse(u usage) {
	if last, ok := s.lastQueued.Get(u.token); ok && u.at.Sub(last) < usageInterval {
		return
	}
	select {
	case s.used <- u:
		s.lastQueued.Add(u.token, u.at)
	default: // the queue is full; the token's next use tries again
	}
}

// recordUse updates a token's lastUsed unless the stored value is recent.
func (s *Service) recordUse(ctx context.Context, u usage) error {
	err := s.config.Store.Update(ctx, func(tx store.Tx) error {
		t, err := Tokens.Get(tx, u.token)
		if err != nil {
			return err
		}
		if t.Status.LastUsed != nil && u.at.Sub(*t.Status.LastUsed) < usageInterval {
			return nil
		}
		at := u.at.UTC().Truncate(time.Second)
		t.Status.LastUsed = &at
		return Tokens.Update(tx, t)
	})
	if errors.Is(err, store.ErrNotFound) {
		return nil
	}
	return err
}
