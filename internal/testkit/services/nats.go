// Package services starts real NATS and PostgreSQL servers for stream tests.
package services

import (
	"testing"

	"github.com/nats-io/nats-server/v2/server"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"freehold.dev/freehold/internal/testkit/wait"
)

// NATS credentials. The password has special characters to catch quoting and expansion bugs.
const (
	NATSUser     = "freehold"
	NATSPassword = "a $ecret: \"x\""
)

// NATS runs an in-process JetStream server until the test ends, and returns a connection to it.
func NATS(t testing.TB) jetstream.JetStream {
	t.Helper()
	s, err := server.NewServer(&server.Options{
		Host: "127.0.0.1", Port: server.RANDOM_PORT, JetStream: true, StoreDir: t.TempDir(), NoLog: true, NoSigs: true,
		Username: NATSUser, Password: NATSPassword,
	})
	if err != nil {
		t.Fatal(err)
	}
	s.Start()
	t.Cleanup(func() {
		s.Shutdown()
		s.WaitForShutdown()
	})
	if !s.ReadyForConnections(wait.Timeout) {
		t.Fatal("NATS did not start")
	}
	nc, err := nats.Connect(s.ClientURL(), nats.UserInfo(NATSUser, NATSPassword))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(nc.Close)
	js, err := jetstream.New(nc)
	if err != nil {
		t.Fatal(err)
	}
	return js
}
