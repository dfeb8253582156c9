package rest

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"time"
)

// ServeOptions configures [Serve]. All fields are optional.
type ServeOptions struct {
	Logger *slog.Logger
	// TLS enables HTTPS and HTTP/2.
	TLS *tls.Config
	// Grace is how long requests may continue during shutdown (default 10s). Streams end
	// immediately.
	Grace time.Duration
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
	server := &http.Server{
		Handler:           h,
		TLSConfig:         s.TLS,
		ReadHeaderTimeout: 10 * time.Second,
		IdleTimeout:       2 * time.Minute,
		// Streams extend this deadline with each write. A ReadTimeout would cancel long requests,
		// so readBody sets its own deadline instead.
		WriteTimeout:   time.Minute,
		MaxHeaderBytes: 64 << 10,
		BaseContext:    func(net.Listener) context.Context { return base },
	}
	if s.Logger != nil {
		server.ErrorLog = slog.NewLogLogger(s.Logger.Handler(), slog.LevelDebug)
	}
	failed := make(chan error, 1)
	go func() {
		if s.TLS != nil {
			failed <- server.ServeTLS(l, "", "")
		} else {
			failed <- server.Serve(l)
		}
	}()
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
