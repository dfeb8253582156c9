// Package identity defines the wire types of users, API tokens and sessions.
package identity

import (
	"time"

	"freehold.dev/freehold/api/meta"
)

// User is a person or service account with one role.
type User = meta.Resource[UserSpec, UserStatus]

// APIToken is a long-lived credential with the permissions of its user.
type APIToken = meta.Resource[APITokenSpec, APITokenStatus]

// UserSpec is a user's role and password. The server never returns the password or its hash.
type UserSpec struct {
	Role         string `json:"role" enum:"view,edit,admin" doc:"view reads everything except secrets and users; edit also reads secrets and changes everything except users; admin may do anything."`
	Password     string `json:"password,omitempty" writeOnly:"true" doc:"At most 72 bytes. Never returned; preserved if omitted from an update."`
	PasswordHash string `json:"passwordHash,omitempty" writeOnly:"true" doc:"A bcrypt hash to import instead of a password. Never returned."`
}

// UserStatus is the observed state of a user.
type UserStatus struct {
	meta.Readiness
	LastLogin    *time.Time  `json:"lastLogin" doc:"When the user last logged in."`
	ActiveTokens int         `json:"activeTokens" doc:"The number of unexpired API tokens."`
	SSO          *SSOAccount `json:"sso,omitempty" doc:"Set if the user logs in with single sign-on. Such a user has no password and no API tokens."`
}

// APITokenSpec is the desired state of an API token.
type APITokenSpec struct {
	ExpiresAt *time.Time `json:"expiresAt,omitempty" doc:"When the token expires. Defaults to one year after creation; at most ten years."`

	// UserUID and IDHash bind the stored token to its user and its JWT. The server sets them and
	// redacts them from responses.
	UserUID string `json:"userUid,omitempty" hidden:"true" doc:"Internal."`
	IDHash  string `json:"idHash,omitempty" hidden:"true" doc:"Internal."`
}

// APITokenStatus is the observed state of an API token. It is ready until it expires.
type APITokenStatus struct {
	meta.Readiness
	LastUsed *time.Time `json:"lastUsed" doc:"When the token was last used, accurate to one minute."`
}

// CreatedToken is a new API token with its secret, which cannot be retrieved again.
type CreatedToken struct {
	APIToken
	Token string `json:"token" doc:"The secret to send as a bearer token. It cannot be retrieved again."`
}

// Credentials are exchanged for a session.
type Credentials struct {
	Username string `json:"username" doc:"The user's name."`
	Password string `json:"password" doc:"The user's password."`
}

// PasswordChange changes the password of the authenticated user.
type PasswordChange struct {
	CurrentPassword string `json:"currentPassword" required:"true" doc:"The password to replace."`
	NewPassword     string `json:"newPassword" required:"true" doc:"At most 72 bytes."`
}

// Session is the response to a login.
type Session struct {
	Token     string    `json:"token" doc:"The secret to send as a bearer token."`
	ExpiresAt time.Time `json:"expiresAt" doc:"When the session expires."`
	User      string    `json:"user" doc:"The name of the authenticated user."`
	Role      string    `json:"role" enum:"view,edit,admin" doc:"The role that determines what the caller may do."`
}

// Identity describes the authenticated caller.
type Identity struct {
	User      string    `json:"user" doc:"The name of the authenticated user."`
	Role      string    `json:"role" enum:"view,edit,admin" doc:"The role that determines what the caller may do."`
	Kind      string    `json:"kind" enum:"session,token" doc:"The kind of credential."`
	Token     string    `json:"token,omitempty" doc:"The name of the API token, if one was used."`
	SSO       bool      `json:"sso,omitempty" doc:"Whether the user logs in with single sign-on."`
	ExpiresAt time.Time `json:"expiresAt" doc:"When the credential expires, if it does."`
}
