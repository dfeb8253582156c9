//go:build integration && soak

package metal

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/wait"
)

func TestAChangeOfRulesKeepsConnections(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost()
	address := public(1)
	control := allow("tcp", "80", world4+"/32")
	spec := h.spec(address)
	spec["network"] = meshed(address, "", "", "uplink", []any{control, allow("tcp", "7", "0.0.0.0/0")}, []any{})
	h.call(http.StatusAccepted, http.MethodPut, vm("a"), spec)
	h.settled("a")
	r.bootID(address)
	connection, err := r.world.dial(t.Context(), "tcp", address+":7")
	if err != nil {
		t.Fatal(err)
	}
	defer connection.Close()
	say := func(word string) {
		t.Helper()
		if _, err := fmt.Fprintln(connection, word); err != nil {
			t.Fatal(err)
		}
		got := make([]byte, len(word)+1)
		if _, err := readFull(connection, got); err != nil || string(got) != word+"\n" {
			t.Fatalf("%q came back for %q: %v", got, word, err)
		}
	}
	say("before")
	h.call(http.StatusAccepted, http.MethodPut, vm("a")+"/network", meshed(address, "", "", "uplink", []any{control}, []any{}))
	h.settled("a")
	say("after")
	if c, err := r.world.dial(t.Context(), "tcp", address+":7"); err == nil {
		c.Close()
		t.Error("a new connection is let in that no rule allows")
	}
	// Nothing may be begun from inside.
	for _, to := range []string{world4 + ":80", "[" + world6 + "]:80"} {
		if ok, why := r.reaches(address, "tcp", to); ok {
			t.Errorf("the guest reaches %s: %s", to, why)
		}
	}
}

func TestRandomKillsLong(t *testing.T) { runSoak(t, 100, 5) }

// readFull reads all of p, or fails after wait.Timeout.
func readFull(c net.Conn, p []byte) (int, error) {
	if err := c.SetReadDeadline(time.Now().Add(wait.Timeout)); err != nil {
		return 0, err
	}
	return io.ReadFull(c, p)
}
