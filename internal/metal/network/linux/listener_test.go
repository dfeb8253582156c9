package linux

import (
	"errors"
	"net"
	"testing"
)

// Close closes open connections and unblocks an Accept that is waiting at the limit.
func TestListenerClose(t *testing.T) {
	inner, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	l := limit(inner, 1)
	guest, err := (&net.Dialer{}).DialContext(t.Context(), "tcp", inner.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer guest.Close()
	held, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	full := make(chan error, 1)
	go func() {
		_, err := l.Accept()
		full <- err
	}()
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	if err := <-full; !errors.Is(err, net.ErrClosed) {
		t.Errorf("blocked Accept = %v, want ErrClosed", err)
	}
	if _, err := held.Read(make([]byte, 1)); !errors.Is(err, net.ErrClosed) {
		t.Errorf("Read = %v, want ErrClosed", err)
	}
	if err := held.Close(); !errors.Is(err, net.ErrClosed) {
		t.Errorf("closed again: %v", err)
	}
}
