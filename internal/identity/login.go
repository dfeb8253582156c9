package identity

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"time"

	"golang.org/x/crypto/bcrypt"

	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// maxSessions is per user. Further logins end the oldest sessions.
const maxSessions = 500

// Login creates a session. It returns a [*WrongPasswordError], whose timing does not reveal whether
// the user exists, or a [*LimitedError] after too many failures.
func (s *Service) Login(ctx context.Context, name, password string, from netip.Addr) (*identityv1.Session, error) {
	user, err := s.authenticate(ctx, name, password, from)
	if err != nil {
		return nil, err
	}
	login, err := s.createSession(ctx, user)
	if err != nil {
		return nil, err
	}
	s.config.Logger.Info("logged in", slog.String("user", login.User), slog.String("remote", from.String()))
	return login, nil
}

// authenticate checks a password within the limits on failed logins.
func (s *Service) authenticate(ctx context.Context, name, password string, from netip.Addr) (*User, error) {
	key := newLoginKey(name, from)
	if wait := s.limiter.take(key); wait > 0 {
		return nil, &LimitedError{After: wait}
	}
	user, err := s.checkPassword(ctx, name, password, key.address)
	if errors.Is(err, ErrUnauthenticated) {
		s.config.Logger.Warn("login failed", slog.String("user", resource.Truncate(name)), slog.String("remote", from.String()))
		return nil, err
	}
	s.limiter.refund(key)
	if err != nil {
		return nil, err
	}
	s.limiter.users.Reset(key)
	return user, nil
}

func (s *Service) auditSession(ctx context.Context, tx store.Tx, action, user, uid string, detail any) error {
	e, err := audit.NewEntry(ctx, user).WithDetail(detail)
	if err != nil {
		return err
	}
	e.Time = s.config.Now().UTC()
	e.Action = action
	e.Kind = Users.Kind.Name
	e.Name = user
	e.UID = uid
	return audit.Append(tx, e)
}

// checkPassword always performs one bcrypt comparison, whether or not the user exists.
func (s *Service) checkPassword(ctx context.Context, name, password string, from netip.Prefix) (*User, error) {
	// Check one password at a time for each address, so that no address can fill the queue for hashing
	// and delay other logins.
	release, err := s.limiter.checks.Acquire(ctx, from, 1)
	if err != nil {
		return nil, err
	}
	defer release()
	var user *User
	err = s.config.Store.View(ctx, func(r store.Reader) (err error) {
		user, err = Users.Get(r, name)
		return err
	})
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return nil, fmt.Errorf("look up user: %w", err)
	}
	hash, canMatch := s.decoy, false
	if user != nil && user.Status.SSO == nil && user.Spec.PasswordHash != "" {
		hash = []byte(user.Spec.PasswordHash)
		canMatch = true
	}
	if len(password) > maxPasswordBytes || password == "" {
		// bcrypt would ignore the excess bytes and accept a wrong password.
		password, canMatch = "", false
	}
	if err := s.hashing.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer s.hashing.Release(1)
	if err := bcrypt.CompareHashAndPassword(hash, []byte(password)); err != nil || !canMatch {
		wrong := &WrongPasswordError{}
		if user != nil {
			wrong.User = user.Name
		}
		return nil, wrong
	}
	return user, nil
}

// createSession fails if the user was replaced or the password changed after it was checked.
func (s *Service) createSession(ctx context.Context, checked *User) (login *identityv1.Session, err error) {
	err = s.config.Store.Update(ctx, func(tx store.Tx) error {
		user, err := Users.Get(tx, checked.Name)
		if err != nil {
			return err
		}
		if user.UID != checked.UID || user.Spec.PasswordHash != checked.Spec.PasswordHash || user.Deleting() {
			return ErrUnauthenticated
		}
		login, err = s.startSession(ctx, tx, user)
		return err
	})
	if errors.Is(err, store.ErrNotFound) || errors.Is(err, ErrUnauthenticated) {
		return nil, &WrongPasswordError{User: checked.Name}
	}
	if err != nil {
		return nil, fmt.Errorf("create session: %w", err)
	}
	return login, nil
}

// startSession stores a session for an authenticated user, and records the login.
func (s *Service) startSession(ctx context.Context, tx store.Tx, user *User) (*identityv1.Session, error) {
	id, hash := newID()
	session, err := s.storeSession(tx, user, hash, SessionTTL)
	if err != nil {
		return nil, err
	}
	user.Status.LastLogin = new(s.config.Now().UTC().Truncate(time.Second))
	if err := Users.Update(tx, user); err != nil {
		return nil, err
	}
	if err := s.auditSession(ctx, tx, "login", user.Name, user.UID, loginDetail(user)); err != nil {
		return nil, err
	}
	token, err := s.signer.sign(KindSession, session.Name, id, session.Spec)
	return &identityv1.Session{Token: token, ExpiresAt: expiry(session.Spec), User: user.Name, Role: user.Spec.Role}, err
}

func (s *Service) storeSession(tx store.Tx, user *User, hash string, ttl time.Duration) (*Session, error) {
	if err := s.pruneSessions(tx, user.Name); err != nil {
		return nil, err
	}
	expiresAt := s.config.Now().UTC().Truncate(time.Second).Add(ttl)
	session := &Session{
		Name: sessionName(user.Name, hash), Labels: map[string]string{LabelUser: user.Name},
		Spec: identityv1.APITokenSpec{ExpiresAt: &expiresAt, UserUID: user.UID, IDHash: hash},
	}
	return session, Sessions.Create(tx, session)
}

func sessionName(user, hash string) string { return user + "/" + hash[:32] }

// pruneSessions deletes a user's expired sessions, and the oldest ones to make room for a new one.
func (s *Service) pruneSessions(tx store.Tx, user string) error {
	sessions, _, err := Sessions.List(tx, store.Query{Prefix: user + "/", NewestFirst: true})
	if err != nil {
		return err
	}
	var names []string
	for i, session := range sessions {
		if i >= maxSessions-1 || s.expired(session.Spec) {
			names = append(names, session.Name)
		}
	}
	return deleteAll(tx, Sessions.Kind.Name, names)
}

// Logout ends the caller's session immediately. It returns [ErrNotSession] for an API token.
func (s *Service) Logout(ctx context.Context, p *Principal) error {
	if p.Kind != KindSession {
		return ErrNotSession
	}
	err := s.config.Store.Update(ctx, func(tx store.Tx) error {
		if err := deleteAll(tx, Sessions.Kind.Name, []string{p.TokenID}); err != nil {
			return err
		}
		return s.auditSession(ctx, tx, "logout", p.User, p.UID, nil)
	})
	if err != nil {
		return fmt.Errorf("delete session: %w", err)
	}
	s.invalidate()
	return nil
}
