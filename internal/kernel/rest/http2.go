package rest

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"net/http"
	"os"
	"time"

	"golang.org/x/net/http2"
)

// frameHeaderSize is in bytes; see RFC 9113, section 4.1.
const frameHeaderSize = 9

// configureTLS enables HTTPS on a server from [NewServer], and HTTP/2 through a [pacedConn].
//
//nolint:staticcheck // http2.Server is deprecated, but net/http serves HTTP/2 only on an unwrapped *tls.Conn.
func configureTLS(server *http.Server, config *tls.Config) error {
	h2 := new(http2.Server)
	server.TLSConfig = config.Clone()
	if err := http2.ConfigureServer(server, h2); err != nil {
		return fmt.Errorf("configure HTTP/2: %w", err)
	}
	serve := func(_ *http.Server, c *tls.Conn, h http.Handler) {
		// This is how net/http passes on the connection's context.
		ctx := h.(interface{ BaseContext() context.Context }).BaseContext()
		paced := &pacedConn{
			Conn:      c,
			state:     ctx.Value(connectionKey).(*connection),
			reader:    bufio.NewReaderSize(c, frameHeaderSize),
			remaining: len(http2.ClientPreface),
		}
		defer paced.state.close() // ends a wait in Read
		h2.ServeConn(paced, &http2.ServeConnOpts{Context: ctx, Handler: h, BaseConfig: server})
	}
	// ConfigureServer does not create the map with every version of Go.
	server.TLSNextProto = map[string]func(*http.Server, *tls.Conn, http.Handler){http2.NextProtoTLS: serve}
	return nil
}

// pacedConn keeps an anonymous HTTP/2 client from opening streams faster than the limiter sees them.
//
// A stream costs the client about 14 bytes, and the server a goroutine and buffers. The limiter can
// charge for those only once the handler runs, which is late under load, and never for a malformed request.
type pacedConn struct {
	*tls.Conn
	state  *connection
	reader *bufio.Reader
	// remaining is the number of bytes before the next frame.
	remaining int
}

func (c *pacedConn) Read(p []byte) (int, error) {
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
