// Package servertest runs the real server in a test's process. The package's TestMain must call
// [tofutest.Run].
package servertest

import (
	"context"
	"errors"
	"net/http"
	"sync"
	"testing"
	"time"

	"golang.org/x/crypto/bcrypt"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/agent/engine/lint"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/notify/delivery"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/memnet"
)

// Password is the password of the user "admin".
const Password = "correct horse battery staple"

// Server is a running server with fault injection. It stops when the test ends.
type Server struct {
	*server.Server
	// HTTPClient connects to the server.
	HTTPClient *http.Client
	// Admin is logged in as "admin", with the session token Token.
	Admin *client.Client
	Token string
	// Stop shuts the server down and waits for it.
	Stop func()

	faults
}

// Config returns a configuration with a new data directory and a loopback address. The Cloud
// controllers are off, so tests set the status of tenants and machines with [Put]. Configs are
// linted in the test's process, without limits. Notifications are discarded.
func Config(t testing.TB) server.Config {
	if tofutest.Double == "" {
		t.Fatal("TestMain must call tofutest.Run")
	}
	return server.Config{
		Data: server.DataDir(t.TempDir()), Listen: "127.0.0.1:0", PeerListen: "127.0.0.1:0", PlainHTTP: true, AdminPassword: Password,
		Tofu: tofutest.Double, ApplyDeadline: time.Minute, UnreachableAfter: time.Minute, LogLevel: "error", Version: "v1",
		Hooks: server.Hooks{
			NoCloudControllers: true, BcryptCost: bcrypt.MinCost, Linter: lint.InProcess{},
			Notify: func(context.Context, string, delivery.Message) error { return nil },
		},
	}
}

// New starts a server with the default [Config].
func New(t testing.TB) *Server { return Start(t, Config(t)) }

// Start starts a server and logs in with config.AdminPassword.
func Start(t testing.TB, config server.Config) *Server { return start(t, config, &http.Transport{}) }

// NewInMemory is like [New] but uses an in-memory network, so it works in virtual time. The server
// is reachable only through HTTPClient. edits change its configuration.
func NewInMemory(t testing.TB, edits ...func(*server.Config)) *Server {
	var network memnet.Network
	config := Config(t)
	config.Listen, config.Hooks.Listen = "127.0.0.1:8080", network.Listen
	for _, edit := range edits {
		edit(&config)
	}
	return start(t, config, &http.Transport{DialContext: network.Dial})
}

func start(t testing.TB, config server.Config, transport *http.Transport) *Server {
	t.Helper()
	transport.ExpectContinueTimeout = time.Second // as in the real client; otherwise a refused upload races its response
	s := &Server{HTTPClient: &http.Client{Transport: transport}}
	config.Hooks.Middleware = s.middleware
	ctx, cancel := context.WithCancel(context.Background())
	ready, done := make(chan *server.Server, 1), make(chan error, 1)
	go func() {
		defer close(ready)
		done <- server.Run(ctx, config, func(_ context.Context, running *server.Server) error {
			ready <- running
			return nil
		})
	}()
	s.Stop = sync.OnceFunc(func() {
		transport.CloseIdleConnections()
		cancel()
		if err := <-done; err != nil {
			t.Errorf("server: %v", err)
		}
	})
	t.Cleanup(s.Stop)
	s.Server = <-ready
	if s.Server == nil {
		t.FailNow()
	}
	s.Admin, s.Token = s.login(t, "admin", config.AdminPassword)
	return s
}

// RawClient returns a client for raw requests with the given token, which may be empty.
func (s *Server) RawClient(t testing.TB, token string) apitest.Client {
	return apitest.Client{T: t, URL: s.URL, Token: token, HTTP: s.HTTPClient}
}

// Login returns a client with a new session of user.
func (s *Server) Login(t testing.TB, user, password string) *client.Client {
	t.Helper()
	c, _ := s.login(t, user, password)
	return c
}

func (s *Server) login(t testing.TB, user, password string) (*client.Client, string) {
	t.Helper()
	c, err := client.New(client.Config{Server: s.URL, HTTPClient: s.HTTPClient})
	if err != nil {
		t.Fatal(err)
	}
	session, err := c.Login(t.Context(), user, password)
	if err != nil {
		t.Fatal(err)
	}
	return c.WithToken(session.Token), session.Token
}

// Put creates or updates an object directly in the store, as a controller would.
func Put[S, T any](t testing.TB, s *Server, kind store.Type[S, T], name string, mutate func(*store.Resource[S, T])) {
	t.Helper()
	err := s.Store.Update(t.Context(), func(tx store.Tx) error {
		write := kind.Update
		r, err := kind.Get(tx, name)
		if errors.Is(err, store.ErrNotFound) {
			r = &store.Resource[S, T]{Name: name}
			write = kind.Create
		} else if err != nil {
			return err
		}
		mutate(r)
		return write(tx, r)
	})
	if err != nil {
		t.Errorf("put %s %s: %v", kind.Kind.Name, name, err)
	}
}

// Remove deletes an object directly from the store, ignoring its finalizers.
func Remove[S, T any](t testing.TB, s *Server, kind store.Type[S, T], name string) {
	t.Helper()
	err := s.Store.Update(t.Context(), func(tx store.Tx) error {
		o, err := tx.Delete(kind.Kind.Name, name, 0)
		if err != nil || len(o.Finalizers) == 0 {
			return err
		}
		o = o.Clone()
		o.Finalizers = nil
		return tx.Update(o)
	})
	if err != nil {
		t.Errorf("remove %s %s: %v", kind.Kind.Name, name, err)
	}
}
