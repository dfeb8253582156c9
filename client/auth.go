package client

import (
	"context"
	"net/http"

	identityv1 "freehold.dev/freehold/api/identity"
)

// Login creates a session; pass its token to [Client.WithToken]. If the credentials are wrong, the
// error satisfies [IsUnauthorized].
func (c *Client) Login(ctx context.Context, username, password string) (*identityv1.Session, error) {
	in := identityv1.Credentials{Username: username, Password: password}
	// Omit the current token, which may have expired.
	return call[identityv1.Session](ctx, c.WithToken(""), request{Method: http.MethodPost, Path: api + "/auth/login", Body: in})
}

// Logout ends the session of the client's token.
func (c *Client) Logout(ctx context.Context) error {
	return c.do(ctx, request{Method: http.MethodPost, Path: api + "/auth/logout"}, nil)
}

// Whoami returns the user and role of the client's token.
func (c *Client) Whoami(ctx context.Context) (*identityv1.Identity, error) {
	return fetch[identityv1.Identity](ctx, c, api+"/auth/whoami", nil)
}

// ChangePassword sets the authenticated user's password, and ends the user's other sessions. If
// current is wrong, the error satisfies [IsForbidden].
func (c *Client) ChangePassword(ctx context.Context, current, password string) error {
	in := identityv1.PasswordChange{CurrentPassword: current, NewPassword: password}
	return c.do(ctx, request{Method: http.MethodPost, Path: api + "/auth/password", Body: in}, nil)
}

// CreateToken creates an API token for user, or for the authenticated user if user is empty; see
// [Tokens] for the required role. The server returns the secret only once.
func (c *Client) CreateToken(ctx context.Context, user string, in *identityv1.APIToken) (*identityv1.CreatedToken, error) {
	return call[identityv1.CreatedToken](ctx, c, request{Method: http.MethodPost, Path: Tokens(c, user).path, Body: writable(in)})
}
