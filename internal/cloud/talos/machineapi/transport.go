package machineapi

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/credentials"
)

// lastError holds the most recent connection error, which gRPC exposes only as text.
type lastError struct {
	mu  sync.Mutex
	err error
}

func (l *lastError) set(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.err = err
}

func (l *lastError) get() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.err
}

// recordingTLS records handshake errors, and when the server's certificate expires.
//
// In TLS 1.3, the client's handshake completes before the server verifies the client certificate.
// Writing immediately can trigger a connection reset that discards the server's alert. The
// handshake therefore waits for the server's first bytes: its HTTP/2 settings or the alert.
type recordingTLS struct {
	credentials.TransportCredentials
	last   *lastError
	expiry *atomic.Pointer[time.Time]
}

func recordingCredentials(c *tls.Config, last *lastError, expiry *atomic.Pointer[time.Time]) credentials.TransportCredentials {
	return &recordingTLS{credentials.NewTLS(c), last, expiry}
}

func (r *recordingTLS) ClientHandshake(ctx context.Context, authority string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	secure, info, err := r.TransportCredentials.ClientHandshake(ctx, authority, conn)
	var peeked net.Conn
	if err == nil {
		if peeked, err = awaitFirstByte(ctx, secure); err != nil {
			_ = secure.Close()
		}
	}
	r.last.set(err)
	if err != nil {
		return nil, nil, err
	}
	if secured, ok := info.(credentials.TLSInfo); ok {
		r.expiry.Store(new(secured.State.PeerCertificates[0].NotAfter))
	}
	return peeked, info, nil
}

func (r *recordingTLS) Clone() credentials.TransportCredentials {
	return &recordingTLS{r.TransportCredentials.Clone(), r.last, r.expiry}
}

// awaitFirstByte waits for data from the peer and returns a connection from which all of that data can
// still be read.
func awaitFirstByte(ctx context.Context, conn net.Conn) (net.Conn, error) {
	// A deadline in the past unblocks the read when ctx is done.
	stop := context.AfterFunc(ctx, func() { _ = conn.SetReadDeadline(time.Unix(1, 0)) })
	first := make([]byte, 1)
	_, err := io.ReadFull(conn, first)
	if !stop() {
		return nil, context.Cause(ctx)
	}
	if err != nil {
		return nil, err
	}
	return &peekedConn{conn, io.MultiReader(bytes.NewReader(first), conn)}, nil
}

type peekedConn struct {
	net.Conn
	r io.Reader
}

func (c *peekedConn) Read(b []byte) (int, error) { return c.r.Read(b) }

// isAlert reports whether err is a TLS alert that the peer sent.
func isAlert(err error) bool {
	var op *net.OpError
	return errors.As(err, &op) && op.Op == "remote error"
}
