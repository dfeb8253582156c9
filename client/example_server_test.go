package client_test

import (
	"context"
	"log"
	"os"
	"time"

	"golang.org/x/crypto/bcrypt"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/agent/engine/lint"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/servertest"
)

const adminPassword = servertest.Password

// startServer runs the real server for an example. Package servertest cannot do that, because an
// example has no *testing.T.
func startServer() (url string, stop func()) {
	dir, err := os.MkdirTemp("", "example")
	if err != nil {
		log.Fatal(err)
	}
	config := server.Config{
		Data: server.DataDir(dir), Listen: "127.0.0.1:0", PeerListen: "127.0.0.1:0", PlainHTTP: true, AdminPassword: adminPassword,
		Tofu: tofutest.Double, ApplyDeadline: time.Minute, UnreachableAfter: time.Minute, LogLevel: "error",
		Hooks: server.Hooks{NoCloudControllers: true, BcryptCost: bcrypt.MinCost, Linter: lint.InProcess{}},
	}
	ctx, cancel := context.WithCancel(context.Background())
	ready := make(chan string)
	done := make(chan struct{})
	go func() {
		defer close(done)
		err := server.Run(ctx, config, func(_ context.Context, s *server.Server) error {
			ready <- s.URL
			return nil
		})
		if err != nil {
			log.Fatal(err)
		}
	}()
	return <-ready, func() {
		cancel()
		<-done
		os.RemoveAll(dir)
	}
}

// loggedInClient starts a server that has the given tenants, and logs in as its administrator.
func loggedInClient(tenants ...string) (c *client.Client, stop func()) {
	ctx := context.Background()
	url, stop := startServer()
	c, err := client.New(client.Config{Server: url})
	if err != nil {
		log.Fatal(err)
	}
	session, err := c.Login(ctx, "admin", adminPassword)
	if err != nil {
		log.Fatal(err)
	}
	c = c.WithToken(session.Token)
	for _, name := range tenants {
		if _, err := client.Tenants(c).Create(ctx, tenant(name)); err != nil {
			log.Fatal(err)
		}
	}
	return c, stop
}
