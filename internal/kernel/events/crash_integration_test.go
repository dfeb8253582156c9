//go:build integration

package events

import (
	"fmt"
	"math/rand/v2"
	"net"
	"testing"

	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestExactlyOnceAcrossCrashes(t *testing.T) {
	dir, kills := t.TempDir(), 20
	for range kills {
		c := startChild(t, "server", dir)
		for range 1 + rand.IntN(300) {
			c.line(t)
		}
		c.Kill()
	}
	f := &fixture{t: t, dir: dir}
	f.use(testkit.StoreIn(t, dir, logged...))
	f.touch("tenant", "last")
	f.start()
	got := f.follow(f.connect())
	f.expectMatchesLog(got)
	t.Logf("%d changes", len(got))
}

func TestRemoteNATSRestart(t *testing.T) {
	f := newFixture(t)
	dir := t.TempDir()
	c := startChild(t, "nats", dir, "-1")
	port := c.line(t)
	f.config.Embedded, f.config.Remote = nil, &Remote{URL: "nats://server:p@127.0.0.1:" + port}
	f.start()
	for range 3 {
		for i := range 100 {
			f.touch("tenant", fmt.Sprint("t-", i%7))
		}
		c.Kill()
		wait.Until(t, "the publisher notices that NATS is gone", func() (string, bool) {
			health, _ := f.service.Health()
			return health, f.lastError() != nil
		})
		f.touch("group", "t/a", "t/b")
		// Meanwhile the kernel may have assigned the port to an outgoing connection.
		wait.NoError(t, "the port is free", func() error {
			l, err := net.Listen("tcp", "127.0.0.1:"+port)
			if err != nil {
				return err
			}
			return l.Close()
		})
		c = startChild(t, "nats", dir, port)
		c.line(t)
	}
	nc, err := f.config.Remote.connect(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer nc.Close()
	f.expectMatchesLog(f.follow(nc))
	wait.NoError(t, "the publisher is running", f.lastError)
}
