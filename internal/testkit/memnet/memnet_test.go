package memnet_test

import (
	"errors"
	"os"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/memnet"
)

// crypto/tls abandons a connection after any read error that a socket's timeout would not return.
func TestReadTimesOutLikeASocket(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		var network memnet.Network
		l, err := network.Listen("tcp", "192.0.2.1:80")
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		go l.Accept()
		conn, err := network.Dial(t.Context(), "tcp", "192.0.2.1:80")
		if err != nil {
			t.Fatal(err)
		}
		conn.SetReadDeadline(time.Now().Add(time.Second))
		if _, err := conn.Read(make([]byte, 1)); !errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("Read returned %v, want %v", err, os.ErrDeadlineExceeded)
		}
	})
}
