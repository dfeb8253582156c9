package events

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/prometheus/client_golang/prometheus"

	"freehold.dev/freehold/internal/kernel/retry"
	"freehold.dev/freehold/internal/kernel/store"
)

// Config configures a [Service]. Exactly one of Embedded and Remote must be set.
type Config struct {
	Store store.Store
	// Log lists all kinds in the store. Kinds lists those whose changes are published.
	Log   []store.Kind
	Kinds []Kind
	// ServerID keeps two servers from publishing to the same stream.
	ServerID string
	Embedded *Embedded
	Remote   *Remote
	Logger   *slog.Logger
	Registry prometheus.Registerer
}

// broker is an embedded or remote NATS server.
type broker interface {
	connect(context.Context) (*nats.Conn, error)
	close()
}

// Service publishes the change log asynchronously. During an outage, changes accumulate in the log.
type Service struct {
	publisher publisher
	broker    broker
	embedded  *embedded // nil with a remote cluster
	logger    *slog.Logger

	mu sync.Mutex
	// err is nil while publishing works. since is the start of the latest outage.
	err   error
	since time.Time
}

// errStarting is the state before the first connection.
var errStarting = errors.New("starting")

const (
	minBackoff = 500 * time.Millisecond
	maxBackoff = 30 * time.Second
)

// New returns a Service. Call Run to start it.
func New(c Config) (*Service, error) {
	s := &Service{
		publisher: publisher{store: c.Store, kinds: map[string]Kind{}, serverID: c.ServerID, logger: c.Logger},
		logger:    c.Logger, err: errStarting, since: time.Now(),
	}
	for _, k := range c.Log {
		s.publisher.queries = append(s.publisher.queries, store.Query{Kind: k.Name})
	}
	for _, k := range c.Kinds {
		s.publisher.kinds[k.Stored] = k
	}
	if c.Remote != nil {
		s.broker = c.Remote
	} else {
		if _, err := c.Embedded.tlsConfig(); err != nil {
			return nil, fmt.Errorf("serve events on %q: %w", c.Embedded.Listen, err)
		}
		s.embedded = &embedded{Embedded: *c.Embedded, logger: c.Logger}
		s.broker = s.embedded
		s.publisher.checkBroker = s.embedded.checkBroker
	}
	return s, s.register(c.Registry)
}

func (s *Service) register(r prometheus.Registerer) error {
	gauge := func(name, help string, f func() float64) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, f)
	}
	return errors.Join(
		r.Register(gauge("freehold_events_up", "Whether changes are being published to NATS.", func() float64 {
			if s.lastError() != nil {
				return 0
			}
			return 1
		})),
		r.Register(gauge("freehold_events_revision", "Latest revision processed by the publisher.", func() float64 {
			return float64(s.publisher.revision.Load())
		})),
		r.Register(prometheus.NewCounterFunc(prometheus.CounterOpts{Name: "freehold_events_published_total", Help: "Changes published to NATS."},
			func() float64 { return float64(s.publisher.changes.Load()) })),
	)
}

// Run publishes until ctx is done, retrying failures with backoff.
func (s *Service) Run(ctx context.Context) error {
	defer s.broker.close()
	backoff := retry.NewBackOff(minBackoff, maxBackoff)
	failures := 0
	for {
		opened := false
		err := s.publish(ctx, func() { opened = true })
		if ctx.Err() != nil {
			return nil
		}
		s.setError(err)
		failures++
		if opened {
			backoff.Reset()
			failures = 0
		}
		if s.embedded != nil && failures == corruptAfter && s.embedded.corrupt(err) {
			s.logger.Warn("event stream directory appears corrupt; moving it aside and rebuilding from the change log", "dir", s.embedded.Dir, "error", err)
			if err := s.embedded.quarantine(); err != nil {
				s.logger.Warn("moving the event stream directory failed", "error", err)
			}
		}
		select {
		case <-time.After(backoff.NextBackOff()):
		case <-ctx.Done():
			return nil
		}
	}
}

func (s *Service) publish(ctx context.Context, opened func()) error {
	nc, err := s.broker.connect(ctx)
	if err != nil {
		return err
	}
	defer nc.Close()
	// An idle publisher would not otherwise notice a lost connection.
	ctx, lost := context.WithCancelCause(ctx)
	defer lost(nil)
	nc.SetClosedHandler(func(nc *nats.Conn) {
		lost(fmt.Errorf("connection lost: %w", cmp.Or(nc.LastError(), nats.ErrConnectionClosed)))
	})
	err = s.publisher.run(ctx, nc, func() {
		opened()
		s.setError(nil)
	})
	if cause := context.Cause(ctx); cause != nil {
		return cause
	}
	return err
}

// setError updates the state for Health and logs transitions.
func (s *Service) setError(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case err == nil && s.err != nil:
		s.logger.Info("publishing changes to NATS", "address", s.Address(), "waited", time.Since(s.since).Round(time.Millisecond))
	case err != nil && (s.err == nil || errors.Is(s.err, errStarting)):
		s.since = time.Now()
		s.logger.Warn("publishing to NATS failed; will retry", "error", err)
	}
	s.err = err
}

func (s *Service) lastError() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.err
}

// Health describes the publisher's progress, or returns the error that blocks it.
func (s *Service) Health() (string, error) {
	switch err := s.lastError(); {
	case errors.Is(err, errStarting):
		return err.Error(), nil
	case err != nil:
		return "", fmt.Errorf("publish to NATS: %w", err)
	}
	message := fmt.Sprintf("published up to revision %d", s.publisher.revision.Load())
	if address := s.Address(); address != "" {
		message += ", listening on " + address
	}
	return message, nil
}

// Address returns the embedded server's listen address, or "" if it is not running.
func (s *Service) Address() string {
	if s.embedded == nil {
		return ""
	}
	return s.embedded.address()
}
