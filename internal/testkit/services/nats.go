// Package services starts real brokers and databases for stream tests.
package services

import (
	"strconv"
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

// NATSServer runs an in-process JetStream server until the test ends.
func NATSServer(t testing.TB) *Server {
	t.Helper()
	dir, port := t.TempDir(), Port(t)
	number, _ := strconv.Atoi(port)
	return serve(t, port, func() func() {
		s, err := server.NewServer(&server.Options{
			Host: "127.0.0.1", Port: number, JetStream: true, StoreDir: dir, NoLog: true, NoSigs: true,
			Username: NATSUser, Password: NATSPassword,
		})
		if err != nil {
			t.Fatal(err)
		}
		s.Start()
		if !s.ReadyForConnections(wait.Timeout) {
			t.Fatal("NATS did not start")
		}
		return func() {
			s.Shutdown()
			s.WaitForShutdown()
		}
	})
}

// NATS runs a [NATSServer] and returns a connection to it.
func NATS(t testing.TB) jetstream.JetStream {
	t.Helper()
	return JetStream(t, NATSServer(t))
}

// JetStream connects to a [NATSServer] until the test ends.
func JetStream(t testing.TB, s *Server) jetstream.JetStream {
	t.Helper()
	nc, err := nats.Connect(s.Address, nats.UserInfo(NATSUser, NATSPassword))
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
