package identity

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"regexp"
	"strings"
	"time"

	"golang.org/x/oauth2"

	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	loginCodeTTL     = 5 * time.Minute
	ssoHasNoPassword = "a single sign-on user cannot have a password"
)

var (
	// ErrSSOToken means that an API token was requested for a single sign-on user. The token would
	// keep working after the user has left the identity provider.
	ErrSSOToken = errors.New("a single sign-on user cannot have API tokens; ask an administrator for a local user and a token for it")
	// ErrLoginCode means that [Service.RedeemLoginCode] did not accept a code.
	ErrLoginCode = errors.New("the code is wrong, has expired, was already used, or belongs to another login")
)

// RefusedError means that an account at the identity provider has no access.
type RefusedError struct {
	// User names the user in the audit log: "sso:" and the account's name if there is no user.
	User   string
	Reason string
}

func (e *RefusedError) Error() string { return e.Reason }

// Account is an account that the identity provider has just authenticated.
type Account struct {
	identityv1.SSOAccount
	// Role is the role that the account's groups grant, or empty.
	Role Role
}

func accountKey(a identityv1.SSOAccount) string {
	return hashID(fmt.Sprintf("%q %q", a.Issuer, a.Subject))
}

// LoginAccount creates a session for the account's user, after creating the user or updating its
// role. If the account has no role, it ends the user's sessions and returns a [*RefusedError].
func (s *Service) LoginAccount(ctx context.Context, account Account) (login *identityv1.Session, err error) {
	err = s.admit(ctx, account, func(tx store.Tx, user *User) (err error) {
		login, err = s.startSession(ctx, tx, user)
		return err
	})
	return login, err
}

// IssueLoginCode is like [Service.LoginAccount], but returns the user's name and a code for
// [Service.RedeemLoginCode]. Redeeming the code requires the PKCE verifier of challenge.
//
// The code is stored as a short session for which no JWT is signed, so it is limited, swept and
// revoked like any other.
func (s *Service) IssueLoginCode(ctx context.Context, account Account, challenge string) (name, code string, err error) {
	err = s.admit(ctx, account, func(tx store.Tx, user *User) error {
		name = user.Name
		code = user.Name + "." + rand.Text()
		if _, err := s.storeSession(tx, user, hashLoginCode(code, challenge), loginCodeTTL); err != nil {
			return err
		}
		return s.auditSession(ctx, tx, "issue-login-code", user.Name, user.UID, loginDetail(user))
	})
	return name, code, err
}

// hashLoginCode returns the hash under which a login code is stored. It cannot equal the hash of a
// session's ID, because the hashed text contains a space and an ID does not.
func hashLoginCode(code, challenge string) string { return hashID(code + " " + challenge) }

// RedeemLoginCode exchanges a code for a session, once. It returns [ErrLoginCode] if it cannot.
func (s *Service) RedeemLoginCode(ctx context.Context, code, verifier string) (login *identityv1.Session, err error) {
	name, _, _ := strings.Cut(code, ".")
	if len(userInfo.CheckName(name)) > 0 {
		return nil, ErrLoginCode
	}
	hash := hashLoginCode(code, oauth2.S256ChallengeFromVerifier(verifier))
	err = s.config.Store.Update(ctx, func(tx store.Tx) error {
		pending, err := Sessions.Get(tx, sessionName(name, hash))
		if err != nil {
			return err
		}
		user, err := Users.Get(tx, name)
		if err != nil {
			return err
		}
		if !sameHash(pending.Spec.IDHash, hash) || pending.Spec.UserUID != user.UID || s.expired(pending.Spec) {
			return ErrLoginCode
		}
		if _, err := tx.Delete(Sessions.Kind.Name, pending.Name, 0); err != nil {
			return err
		}
		login, err = s.startSession(ctx, tx, user)
		return err
	})
	if errors.Is(err, store.ErrNotFound) {
		return nil, ErrLoginCode
	}
	return login, err
}

// admit creates or updates the account's user and calls grant in the same transaction. If the account
// has no role, admit instead ends the user's sessions and returns a [*RefusedError].
func (s *Service) admit(ctx context.Context, account Account, grant func(store.Tx, *User) error) error {
	var name string
	err := s.config.Store.Update(ctx, func(tx store.Tx) error {
		users, _, err := Users.List(tx, store.Query{Index: byAccount, Value: accountKey(account.SSOAccount)})
		if err != nil {
			return err
		}
		user, save := &User{}, createSSOUser
		if len(users) > 0 {
			user, save = users[0], Users.Update
		}
		name = user.Name
		if !account.Role.Valid() {
			if name == "" {
				return nil
			}
			return deleteCredentials(tx, Sessions.Kind, name, "")
		}
		user.Spec.Role = string(account.Role)
		user.Status.SSO = &account.SSOAccount
		if err := save(tx, user); err != nil {
			return err
		}
		name = user.Name
		return grant(tx, user)
	})
	if err != nil {
		return fmt.Errorf("log in account %q: %w", account.Username, err)
	}
	if name != "" {
		s.invalidate()
	}
	if !account.Role.Valid() {
		return &RefusedError{User: cmp.Or(name, "sso:"+account.Username), Reason: fmt.Sprintf(
			"the account %q is in no group that has access to Freehold; ask an administrator to add it to a group in --oidc-roles", account.Username)}
	}
	s.config.Logger.Info("logged in with single sign-on", slog.String("user", name), slog.String("role", string(account.Role)))
	return nil
}

var notInName = regexp.MustCompile(`[^a-z0-9]+`)

// createSSOUser names user after its account and stores it. If the name is taken, it adds a random
// suffix, because a matching name does not prove that the existing user is the same person.
func createSSOUser(tx store.Tx, user *User) error {
	base := notInName.ReplaceAllString(strings.ToLower(user.Status.SSO.Username), "-")
	base = fmt.Sprintf("%.54s", base) // with the suffix, the name has at most 63 characters
	base = cmp.Or(strings.Trim(base, "-"), "user")
	user.Name = base
	if _, err := Users.Get(tx, base); err == nil {
		user.Name += "-" + strings.ToLower(rand.Text()[:8])
	} else if !errors.Is(err, store.ErrNotFound) {
		return err
	}
	return Users.Create(tx, user)
}

// loginDetail returns the detail of a login's audit entry, or nil for a local user.
func loginDetail(user *User) any {
	if user.Status.SSO == nil {
		return nil
	}
	return map[string]any{"sso": user.Status.SSO, "role": user.Spec.Role}
}
