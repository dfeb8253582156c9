// Package identity manages users, sessions and API tokens, and authenticates callers.
//
// A credential is a JWT whose random ID is stored as a hash. It is valid only while that record and
// its user exist, so deletion, demotion and logout take effect immediately.
package identity

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/internal/kernel/store"
)

var (
	// ErrUnauthenticated means that a credential is missing, invalid, expired or revoked.
	ErrUnauthenticated = errors.New("not authenticated")
	// ErrForbidden means that the caller lost the admin role while the request was in flight.
	ErrForbidden = errors.New("the caller is no longer an administrator")
	// ErrCurrentPassword means that a user tried to change their password without knowing it.
	ErrCurrentPassword = errors.New("the current password is wrong")
	// ErrLastAdmin means that a change would leave no administrator who has a password.
	ErrLastAdmin = errors.New("cannot delete or demote the last administrator who has a password; create or promote another one first")
	// ErrNotSession means that the caller tried to log out with an API token.
	ErrNotSession = errors.New("an API token cannot be logged out: revoke it instead")
)

// WrongPasswordError is an [ErrUnauthenticated] whose message does not reveal whether the user
// exists.
type WrongPasswordError struct {
	// User is set if the user exists. It is for the audit log and must not reach the client.
	User string
}

func (e *WrongPasswordError) Error() string { return "wrong user name or password" }

// Unwrap returns [ErrUnauthenticated].
func (e *WrongPasswordError) Unwrap() error { return ErrUnauthenticated }

// LimitedError means that too many logins failed. After is the time to wait before trying again.
type LimitedError struct{ After time.Duration }

func (e *LimitedError) Error() string {
	return fmt.Sprintf("too many failed logins; try again in %s", e.After.Round(time.Second))
}

// Role is a set of permissions.
type Role string

// Roles. Each includes the permissions of the previous one.
const (
	RoleView  Role = "view"  // read everything but secrets and users
	RoleEdit  Role = "edit"  // change tenants, node groups, machines, patches; read secrets
	RoleAdmin Role = "admin" // everything
)

func (r Role) rank() int { return slices.Index([]Role{RoleView, RoleEdit, RoleAdmin}, r) }

// Valid reports whether r is a known role.
func (r Role) Valid() bool { return r.rank() >= 0 }

// Allows reports whether r includes the permissions of needed.
func (r Role) Allows(needed Role) bool { return needed.Valid() && r.rank() >= needed.rank() }

// CredentialKind is the kind of credential that a caller presented.
type CredentialKind string

// Credential kinds.
const (
	KindSession CredentialKind = "session"
	KindToken   CredentialKind = "token"
)

// Principal is an authenticated caller.
type Principal struct {
	User string
	// UID distinguishes the user from a deleted user with the same name.
	UID  string
	Role Role
	// SSO is set if the user logs in with single sign-on.
	SSO  bool
	Kind CredentialKind
	// TokenID is the stored name of the session or API token.
	TokenID   string
	ExpiresAt time.Time
}

type principalKey struct{}

// NewContext returns a context that carries the caller.
func NewContext(ctx context.Context, p *Principal) context.Context {
	return context.WithValue(ctx, principalKey{}, p)
}

// FromContext returns the caller, or nil for an internal call.
func FromContext(ctx context.Context) *Principal {
	p, _ := ctx.Value(principalKey{}).(*Principal)
	return p
}

// LabelUser holds the name of the user who owns a token or session.
const LabelUser = "rezuscloud.io/user"

// Kinds returns the stored kinds of this package.
func Kinds() []store.Kind { return []store.Kind{Users.Kind, Tokens.Kind, Sessions.Kind} }

// User is a stored user.
type User = store.Resource[identityv1.UserSpec, identityv1.UserStatus]

// Users accesses stored users.
var Users = store.Type[identityv1.UserSpec, identityv1.UserStatus]{Kind: store.Kind{
	Name: "user", Version: 1,
	Indexes: map[string]func(*store.Object) []string{byLocalRole: localRoleIndex, byAccount: accountIndex},
}}

// Indexes of users: those with a password by role, and those of an identity provider by account.
const byLocalRole, byAccount = "local-role", "account"

func localRoleIndex(o *store.Object) []string {
	var spec identityv1.UserSpec
	if err := json.Unmarshal(o.Spec, &spec); err != nil || spec.PasswordHash == "" {
		return nil
	}
	return []string{spec.Role}
}

func accountIndex(o *store.Object) []string {
	var status identityv1.UserStatus
	if err := json.Unmarshal(o.Status, &status); err != nil || status.SSO == nil {
		return nil
	}
	return []string{accountKey(*status.SSO)}
}

// Tokens accesses stored API tokens, which are named "<user>/<name>".
var Tokens = store.Type[identityv1.APITokenSpec, identityv1.APITokenStatus]{Kind: store.Kind{Name: "apitoken", Version: 1}}

// Session is a stored login, named "<user>/<prefix of the ID hash>". It has the spec of a token.
type Session = store.Resource[identityv1.APITokenSpec, struct{}]

// Sessions accesses stored sessions.
var Sessions = store.Type[identityv1.APITokenSpec, struct{}]{Kind: store.Kind{Name: "session", Version: 1}}
