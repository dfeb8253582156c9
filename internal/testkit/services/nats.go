// Package services starts real brokers, databases and other servers for tests.
package services

import (
	"fmt"
	"net/url"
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
	return serveNATS(t, server.Options{Username: NATSUser, Password: NATSPassword})
}

func serveNATS(t testing.TB, o server.Options) *Server {
	t.Helper()
	port := Port(t)
	o.Host = "127.0.0.1"
	o.JetStream = true
	o.StoreDir = t.TempDir()
	o.NoLog = true
	o.NoSigs = true
	o.Port, _ = strconv.Atoi(port)
	return serve(t, port, func() func() {
		s, err := server.NewServer(o.Clone())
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

// NATSCluster runs an in-process JetStream cluster of n servers, without authentication, until the
// test ends.
func NATSCluster(t testing.TB, n int) (servers []*Server) {
	t.Helper()
	routes := make([]*url.URL, n)
	for i := range routes {
		routes[i] = &url.URL{Scheme: "nats", Host: "127.0.0.1:" + Port(t)}
	}
	for i, route := range routes {
		routePort, _ := strconv.Atoi(route.Port())
		servers = append(servers, serveNATS(t, server.Options{
			ServerName: fmt.Sprint("n", i), Routes: routes, Cluster: server.ClusterOpts{Name: "test", Host: "127.0.0.1", Port: routePort},
		}))
	}
	return servers
}

// NATS runs a [NATSServer] and returns a connection to it.
func NATS(t testing.TB) jetstream.JetStream {
	t.Helper()
	return JetStream(t, NATSServer(t))
}

// JetStream connects to a [NATSServer] until the test ends.
func JetStream(t testing.TB, s *Server) jetstream.JetStream {
	t.Helper()
	// The server drops a client that has not authenticated within two seconds, and this process can stall for longer.
	var nc *nats.Conn
	wait.NoError(t, "NATS accepts a connection", func() (err error) {
		nc, err = nats.Connect(s.Address, nats.UserInfo(NATSUser, NATSPassword))
		return err
	})
	t.Cleanup(nc.Close)
	js, err := jetstream.New(nc)
	if err != nil {
		t.Fatal(err)
	}
	return js
}
