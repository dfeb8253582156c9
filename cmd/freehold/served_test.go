package main

import (
	"net/http/httptest"
	"os"
	"testing"
	"time"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/system"
)

func TestMain(m *testing.M) { os.Exit(tofutest.Run(m)) }

const testPassword = "correct horse battery staple"

// served is the whole plane on a new data folder; see servedFrom.
func served(t *testing.T) (p *plane, admin *client.Client) {
	t.Helper()
	return servedFrom(t, t.TempDir())
}

// servedFrom is the whole plane behind a real HTTP server; of what it does by itself only the recording of refusals runs.
func servedFrom(t *testing.T, data string) (p *plane, admin *client.Client) {
	t.Helper()
	p = &plane{settings: settings{
		Data: data, Tofu: tofutest.Double, ApplyDeadline: 1, UnreachableFor: 1, LogLevel: "error",
	}}
	var err error
	if p.logger, err = p.settings.logger(); err != nil {
		t.Fatal(err)
	}
	if p.store, err = sqlite.Open(t.Context(), p.settings.database(), sqlite.Options{Kinds: kinds()}); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = p.store.Close() })
	p.health = system.NewHealth(p.logger, time.Now)
	if err := p.build(t.Context()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		p.prober.Close()
		_ = p.apply.Close(t.Context())
	})
	if _, err := p.identity.Bootstrap(t.Context(), testPassword); err != nil {
		t.Fatal(err)
	}
	server := httptest.NewServer(p.handler)
	t.Cleanup(server.Close)
	p.url = server.URL
	go func() { _ = p.hub.audit.Run(t.Context()) }()
	return p, p.login(t, "admin", testPassword)
}

func (p *plane) login(t *testing.T, user, password string) *client.Client {
	t.Helper()
	c, err := client.New(client.Config{Server: p.url})
	if err != nil {
		t.Fatal(err)
	}
	session, err := c.Login(t.Context(), user, password)
	if err != nil {
		t.Fatal(err)
	}
	return c.WithToken(session.Token)
}
