package rest

import (
	"bytes"
	"context"
	"crypto/tls"
	"log/slog"
	"math"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/memnet"
)

func selfSignedConfig(t *testing.T) *tls.Config {
	cert, err := pki.SelfSignedServingCert(t.TempDir(), nil, slog.New(slog.DiscardHandler), time.Now)
	if err != nil {
		t.Fatal(err)
	}
	return cert.Config()
}

// serveTLS runs [Serve] at limitedAddress. stop begins the shutdown.
func serveTLS(t *testing.T) (network *memnet.Network, stop func()) {
	network = new(memnet.Network)
	l, err := network.Listen("tcp", limitedAddress)
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(t.Context())
	options, done := ServeOptions{TLS: selfSignedConfig(t)}, make(chan error)
	go func() { done <- Serve(ctx, l, http.NotFoundHandler(), options) }()
	t.Cleanup(func() { <-done })
	return network, stop
}

const burstStreams = 50

// headersFrame encodes a request without a body.
func headersFrame(stream uint32, extra ...hpack.HeaderField) []byte {
	var frame, block bytes.Buffer
	fields := []hpack.HeaderField{{Name: ":method", Value: "GET"}, {Name: ":scheme", Value: "https"}, {Name: ":path", Value: "/"}}
	encoder := hpack.NewEncoder(&block)
	for _, field := range slices.Concat(fields, extra) {
		encoder.WriteField(field)
	}
	http2.NewFramer(&frame, nil).WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: block.Bytes(), EndHeaders: true, EndStream: true})
	return frame.Bytes()
}

// rejectedFrame encodes a request for which the server does not even open a stream.
func rejectedFrame(stream uint32) []byte {
	return headersFrame(stream, hpack.HeaderField{Name: "Uppercase"})
}

// requests encodes burstStreams requests.
func requests(extra ...hpack.HeaderField) (frames []byte) {
	for i := range uint32(burstStreams) {
		frames = append(frames, headersFrame(2*i+1, extra...)...)
	}
	return frames
}

// stallingClient is an anonymous HTTP/2 client that never lets the server send the body of a response.
type stallingClient struct {
	responses atomic.Int64
	closed    atomic.Bool
}

// sendFrames connects, sends frames in TLS records of recordSize bytes, and waits until the server is idle.
func sendFrames(t *testing.T, network *memnet.Network, frames []byte, recordSize int) *stallingClient {
	socket, err := network.Dial(t.Context(), "tcp", limitedAddress)
	if err != nil {
		t.Fatal(err)
	}
	conn := tls.Client(socket, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"h2"}})
	if err := conn.Handshake(); err != nil {
		t.Fatal(err)
	}
	out := bytes.NewBufferString(http2.ClientPreface)
	framer := http2.NewFramer(out, conn)
	framer.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize})
	out.Write(frames)
	go func() {
		for out.Len() > 0 {
			conn.Write(out.Next(recordSize))
		}
	}()

	client := new(stallingClient)
	go func() {
		defer client.closed.Store(true)
		for {
			frame, err := framer.ReadFrame()
			if err != nil {
				return
			}
			if frame.Header().Type == http2.FrameHeaders {
				client.responses.Add(1)
			}
		}
	}()
	synctest.Wait()
	return client
}

func TestAnonymousStreamsWaitForTheLimiter(t *testing.T) {
	for name, recordSize := range map[string]int{"one record": 16 << 10, "split frame headers": 5} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				s := startLimited(t, true)
				s.overload.Add(1)
				client := sendFrames(t, &s.network, requests(), recordSize)
				if n := s.running.Load(); n != maxUnchargedStreams {
					t.Errorf("the overloaded server opened %d streams, want %d", n, maxUnchargedStreams)
				}
				s.overload.Done()
				synctest.Wait()
				if n := client.responses.Load(); n != burstStreams {
					t.Errorf("got %d responses, want %d", n, burstStreams)
				}
			})
		})
	}
}

// The HTTP/2 server rejects these requests without calling the handler.
func TestMalformedStreamsAreLimited(t *testing.T) {
	forbidden := hpack.HeaderField{Name: "connection", Value: "close"}
	for name, c := range map[string]struct {
		frames    []byte
		responses int64
	}{
		"forbidden header":           {requests(forbidden), maxUnchargedStreams},
		"oversized header":           {requests(hpack.HeaderField{Name: "a", Value: strings.Repeat("x", 8400)}), maxUnchargedStreams},
		"after a rejected stream ID": {slices.Concat(rejectedFrame(math.MaxInt32), requests(forbidden)), maxUnchargedStreams - 1},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				network, _ := serveTLS(t)
				client := sendFrames(t, network, c.frames, 16<<10)
				elapse(2 * readHeaderTimeout)
				if n := client.responses.Load(); n != c.responses || !client.closed.Load() {
					t.Errorf("got %d stalled responses and closed = %t, want %d and true", n, client.closed.Load(), c.responses)
				}
			})
		})
	}
}

// The bubble also fails if the connection's reader outlives the server.
func TestShutdownClosesWaitingConnection(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		network, stop := serveTLS(t)
		client := sendFrames(t, network, bytes.Repeat(rejectedFrame(1), maxUnchargedStreams+1), 16<<10)
		stop()
		elapse(readHeaderTimeout / 2)
		if !client.closed.Load() {
			t.Error("the connection is still open")
		}
	})
}

func TestGeneralOptionsRequestsShareAConnection(t *testing.T) {
	overBothProtocols(t, func(t *testing.T, s *limited) {
		for range maxUnchargedStreams + 1 {
			req, _ := http.NewRequest("OPTIONS", s.url, nil)
			req.URL.Path = "*"
			res, err := s.client.Do(req)
			if err != nil || res.StatusCode != http.StatusOK {
				t.Fatalf("got %v, %v; want status 200", res, err)
			}
		}
	})
}
