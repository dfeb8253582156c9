package rest

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"net"
	"os"
	"time"

	"golang.org/x/net/http2"
)

// frameHeaderSize is in bytes; see RFC 9113, section 4.1.
const frameHeaderSize = 9

// tlsListener accepts HTTPS connections for a server from [NewServer]. Each is a [pacedConn].
type tlsListener struct {
	net.Listener
	config *tls.Config
}

func newTLSListener(l net.Listener, config *tls.Config) net.Listener {
	config = config.Clone()
	config.NextProtos = []string{http2.NextProtoTLS, "http/1.1"}
	return tlsListener{Listener: l, config: config}
}

func (l tlsListener) Accept() (net.Conn, error) {
	socket, err := l.Listener.Accept()
	if err != nil {
		return nil, err // The server retries if it is a temporary net.Error.
	}
	return &pacedConn{Conn: tls.Server(socket, l.config)}, nil
}

// pacedConn keeps an anonymous HTTP/2 client from opening streams faster than the limiter sees them.
//
// A stream costs the client about 14 bytes, and the server a goroutine and buffers. The limiter can
// charge for those only once the handler runs, which is late under load, and never for a malformed request.
type pacedConn struct {
	*tls.Conn
	// state is set by the limiter before the server uses the connection.
	state *connection
	// reader is nil unless the client has chosen HTTP/2.
	reader *bufio.Reader
	// remaining is the number of bytes before the next frame.
	remaining int
}

// HandshakeContext is called by the server before it reads.
func (c *pacedConn) HandshakeContext(ctx context.Context) error {
	if err := c.Conn.HandshakeContext(ctx); err != nil {
		return err // The server recognizes plain HTTP by the error's type.
	}
	if c.ConnectionState().NegotiatedProtocol == http2.NextProtoTLS {
		c.reader = bufio.NewReaderSize(c.Conn, frameHeaderSize)
		c.remaining = len(http2.ClientPreface)
	}
	return nil
}

// Close also ends a wait in Read.
func (c *pacedConn) Close() error {
	defer c.state.close()
	return c.Conn.Close()
}

func (c *pacedConn) Read(p []byte) (int, error) {
	if c.reader == nil {
		return c.Conn.Read(p)
	}
	if c.remaining == 0 {
		if err := c.awaitFrame(); err != nil {
			return 0, err
		}
	}
	n, err := c.reader.Read(p[:min(len(p), c.remaining)])
	c.remaining -= n
	return n, err
}

// awaitFrame waits until the server may read the next frame.
func (c *pacedConn) awaitFrame() error {
	data, err := c.reader.Peek(frameHeaderSize)
	if err != nil {
		return err // The caller compares it with io.EOF.
	}
	frame, _ := http2.ReadFrameHeader(bytes.NewReader(data)) // fails only for a short header
	c.remaining = frameHeaderSize + int(frame.Length)

	// Trailers, which no API uses, count too. A repeated stream ID does not identify them, because a
	// client can reuse the ID of a rejected frame.
	if frame.Type != http2.FrameHeaders || !c.state.anonymous() {
		return nil
	}
	select {
	case c.state.uncharged <- struct{}{}:
		return nil
	case <-c.state.closed:
		return net.ErrClosed
	case <-time.After(readHeaderTimeout):
		return os.ErrDeadlineExceeded
	}
}
