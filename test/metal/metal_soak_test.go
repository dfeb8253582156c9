//go:build integration && soak

//soak:part guests

package metal

import (
	"fmt"
	"io"
	"net"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/wait"
)

func TestFirewallUpdateKeepsConnections(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost()
	address := public(1)
	control := allow("tcp", "80", outside4+"/32")
	spec := h.spec(address)
	spec.Network = firewalled(address, "", "", "uplink", rules{control, allow("tcp", "7", "0.0.0.0/0")}, rules{})
	h.create("a", spec)
	h.waitConverged("a")
	r.bootID(address)
	connection, err := r.outside.dial(t.Context(), "tcp", address+":7")
	if err != nil {
		t.Fatal(err)
	}
	defer connection.Close()
	roundTrip := func(word string) {
		t.Helper()
		if _, err := fmt.Fprintln(connection, word); err != nil {
			t.Fatal(err)
		}
		got := make([]byte, len(word)+1)
		if _, err := readFull(connection, got); err != nil || string(got) != word+"\n" {
			t.Fatalf("%q came back for %q: %v", got, word, err)
		}
	}
	roundTrip("before")
	h.must(h.atlas().SetNetwork(t.Context(), "a", firewalled(address, "", "", "uplink", rules{control}, rules{})))
	h.waitConverged("a")
	roundTrip("after")
	if c, err := r.outside.dial(t.Context(), "tcp", address+":7"); err == nil {
		c.Close()
		t.Error("new connection was accepted after its rule was removed")
	}
	// All egress is blocked.
	for _, to := range []string{outside4 + ":80", "[" + outside6 + "]:80"} {
		if ok, why := r.reaches(address, "tcp", to); ok {
			t.Errorf("the guest reaches %s: %s", to, why)
		}
	}
}

// readFull reads all of p, or fails after wait.Timeout.
func readFull(c net.Conn, p []byte) (int, error) {
	if err := c.SetReadDeadline(time.Now().Add(wait.Timeout)); err != nil {
		return 0, err
	}
	return io.ReadFull(c, p)
}
