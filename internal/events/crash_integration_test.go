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

func TestNothingIsMissingOrTwiceWhenThePlaneIsKilled(t *testing.T) {
	folder, kills := t.TempDir(), 20
	for range kills {
		c := startChild(t, "plane", folder)
		for range 1 + rand.IntN(300) {
			c.line(t)
		}
		c.kill()
	}
	f := &fixture{t: t, folder: folder}
	f.use(testkit.StoreIn(t, folder, logged...))
	f.touch("tenant", "last")
	f.start()
	got := f.follow(f.connect())
	f.same(got)
	t.Logf("%d changes", len(got))
}

func TestNATSMayBeKilledWhileThePlaneGoesOn(t *testing.T) {
	f := newFixture(t)
	folder := t.TempDir()
	c := startChild(t, "nats", folder, "-1")
	port := c.line(t)
	f.config.Embedded, f.config.Remote = nil, &Remote{URL: "nats://plane:p@127.0.0.1:" + port}
	f.start()
	for range 3 {
		for i := range 100 {
			f.touch("tenant", fmt.Sprint("t-", i%7))
		}
		c.kill()
		wait.Until(t, "the publisher notices that NATS is gone", func() (string, bool) {
			health, _ := f.service.Health()
			return health, f.trouble() != nil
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
		c = startChild(t, "nats", folder, port)
		c.line(t)
	}
	nc, err := f.config.Remote.connect(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer nc.Close()
	f.same(f.follow(nc))
	wait.NoError(t, "the publisher is running", f.trouble)
}
