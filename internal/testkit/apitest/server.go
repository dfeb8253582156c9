package apitest

import (
	"context"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"testing"

	"golang.org/x/crypto/bcrypt"

	"freehold.dev/freehold/internal/identity"
	identityapi "freehold.dev/freehold/internal/identity/api"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// AllowAll returns the configuration of an API that needs no credentials and logs nothing.
func AllowAll() rest.Config {
	return rest.Config{
		Title: "Freehold", Version: "test", Logger: slog.New(slog.DiscardHandler),
		Authenticate: func(r *http.Request) (context.Context, error) { return r.Context(), nil },
		Authorize:    func(context.Context, rest.Access) error { return nil },
	}
}

// Server serves an API on loopback with the real identity service. The users "admin-user",
// "edit-user" and "view-user" are logged in, and have the roles that they are named after.
type Server struct {
	// Config configures an API that authenticates and authorizes the users.
	Config rest.Config
	Users  *identity.Service
	// Tokens holds the session token of each role's user.
	Tokens map[identity.Role]string
	// URL is set by [Server.Start].
	URL string

	t testing.TB
}

// NewServer creates the users in a store that has [identity.Kinds]. The caller builds an API from
// Config and passes its handler to [Server.Start].
func NewServer(t testing.TB, st store.Store) *Server {
	t.Helper()
	logger := slog.New(slog.DiscardHandler)
	users, err := identity.New(identity.Config{Store: st, Logger: logger, BcryptCost: bcrypt.MinCost})
	if err != nil {
		t.Fatal(err)
	}
	s := &Server{t: t, Users: users, Tokens: map[identity.Role]string{}}
	s.Config = rest.Config{
		Title: "Freehold", Version: "test", Prefixes: []string{"/api/v1"}, Logger: logger,
		Authenticate: identityapi.New(users).Authenticate, Authorize: identityapi.Authorize, Caller: identityapi.Caller,
	}
	for _, role := range []identity.Role{identity.RoleAdmin, identity.RoleEdit, identity.RoleView} {
		const password = "correct horse battery"
		name := string(role) + "-user"
		if _, err := users.CreateUser(t.Context(), name, role, password); err != nil {
			t.Fatal(err)
		}
		session, err := users.Login(t.Context(), name, password, netip.MustParseAddr("127.0.0.1"))
		if err != nil {
			t.Fatal(err)
		}
		s.Tokens[role] = session.Token
	}
	return s
}

// Start serves handler until the test ends.
func (s *Server) Start(handler http.Handler) {
	server := httptest.NewServer(handler)
	s.t.Cleanup(server.Close)
	s.URL = server.URL
}

// As returns a client for the user with the given role. The empty role is anonymous.
func (s *Server) As(role identity.Role) Client {
	return Client{T: s.t, URL: s.URL, Token: s.Tokens[role]}
}
