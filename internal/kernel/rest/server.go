package rest

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"time"
)

const (
	// readHeaderTimeout limits the time to receive the headers of a request, or to wait in a [pacedConn].
	readHeaderTimeout = 10 * time.Second
	// ReadTimeout limits the time to receive a request, including its body. It does not limit the
	// handler, so watches and long polls are unaffected.
	ReadTimeout = 25 * time.Second
	// handlerTimeout limits the time until the response of an operation starts.
	handlerTimeout = 50 * time.Second
	// writeTimeout limits the time until a response is sent. Streams extend it with each write.
	writeTimeout = time.Minute
)

// ServeOptions configures [Serve] and [NewServer]. All fields are optional.
type ServeOptions struct {
	Logger *slog.Logger
	// TLS enables HTTPS and HTTP/2.
	TLS *tls.Config
	// Grace is how long requests may continue during shutdown (default 10s). Streams end
	// immediately.
	Grace time.Duration
	// TrustedProxies may report the address of the client.
	TrustedProxies Proxies
}

// NewServer returns a server for h that limits the time, memory and connections of each client.
// It ignores s.TLS and s.Grace. Most callers should use [Serve].
func NewServer(h http.Handler, s ServeOptions) *http.Server {
	logger := cmp.Or(s.Logger, slog.New(slog.DiscardHandler))
	limits := newLimiter()
	var warnOnce sync.Once
	return &http.Server{
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if peer := ClientAddr(r); r.Header.Get("X-Forwarded-For") != "" && !s.TrustedProxies.contains(peer) {
				warnOnce.Do(func() {
					logger.Warn("ignoring X-Forwarded-For from an address that is not in --trusted-proxies", slog.Any("remote", peer))
				})
			}
			if r.Method == http.MethodOptions && r.RequestURI == "*" {
				limits.serve(w, r, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})) // a proxy's health check
				return
			}
			limits.serve(w, s.TrustedProxies.resolve(r), h)
		}),
		ReadHeaderTimeout: readHeaderTimeout,
		ReadTimeout:       ReadTimeout,
		WriteTimeout:      writeTimeout,
		IdleTimeout:       2 * time.Minute,
		MaxHeaderBytes:    8 << 10,
		// The defaults let each connection hold 2 MiB of buffers.
		HTTP2: &http.HTTP2Config{
			MaxConcurrentStreams: 100, MaxReadFrameSize: 16 << 10, MaxReceiveBufferPerConnection: 128 << 10,
			WriteByteTimeout: defaultWriteTimeout,
		},
		ConnContext: limits.connContext,
		ConnState:   limits.connState,
		ErrorLog:    slog.NewLogLogger(logger.Handler(), slog.LevelDebug),
		// "OPTIONS *" would otherwise bypass the limiter.
		DisableGeneralOptionsHandler: true,
	}
}

// Draining returns a channel that is closed when the server handling the request in ctx begins to
// shut down. It returns nil outside [Serve].
func Draining(ctx context.Context) <-chan struct{} {
	if drain, ok := ctx.Value(drainKey).(context.Context); ok {
		return drain.Done()
	}
	return nil
}

// Serve serves h on l until ctx is done. It then closes l, ends streams and waits up to the grace
// period for other requests. It returns nil after a clean shutdown.
func Serve(ctx context.Context, l net.Listener, h http.Handler, s ServeOptions) error {
	if s.Grace == 0 {
		s.Grace = 10 * time.Second
	}
	drain, stopStreams := context.WithCancel(context.Background())
	defer stopStreams()
	base := context.WithValue(context.Background(), drainKey, drain)
	server := NewServer(h, s)
	if s.TLS != nil {
		l = newTLSListener(l, s.TLS)
	}
	server.BaseContext = func(net.Listener) context.Context { return base }
	failed := make(chan error, 1)
	go func() { failed <- server.Serve(l) }()
	select {
	case err := <-failed:
		return fmt.Errorf("serve HTTP on %s: %w", l.Addr(), err)
	case <-ctx.Done():
	}
	stopStreams()
	grace, cancel := context.WithTimeout(context.Background(), s.Grace)
	defer cancel()
	err := server.Shutdown(grace)
	if errors.Is(err, context.DeadlineExceeded) {
		if s.Logger != nil {
			s.Logger.Warn("shutdown grace period expired; closing connections", slog.Duration("grace", s.Grace))
		}
		err = server.Close()
	}
	if served := <-failed; !errors.Is(served, http.ErrServerClosed) {
		err = errors.Join(err, served)
	}
	if err != nil {
		return fmt.Errorf("stop serving HTTP on %s: %w", l.Addr(), err)
	}
	return nil
}
