// Package server assembles the Freehold server from the kernel and the planes, and implements the
// maintenance operations on its data directory.
package server

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"golang.org/x/sync/errgroup"

	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/provider"
	hubapi "freehold.dev/freehold/internal/hub/api"
	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/logtail"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/settings"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/system"
)

// Server is a running server. [Run] passes it to its ready callback.
type Server struct {
	kernel
	// URL is the base URL of the API.
	URL string
	// API is the operator API.
	API *rest.API
	// Handler serves all routes.
	Handler http.Handler

	metrics     *prometheus.Registry
	health      *system.Health
	controllers *reconcile.Manager
	cloud       cloudPlane
	hub         hubPlane
	atlas       atlasPlane
	// forwardTo is set in the assembly that serves a replica's API; see [replica].
	forwardTo http.RoundTripper
	apiBuilt  atomic.Bool // whether Handler is set
	// stepDown is set in the assembly of a replica's term. It ends the term so that another replica can lead, unless
	// this one has stepped down recently.
	stepDown func(cause error)

	generatedPassword string

	workers []func(context.Context) error
	closers []func() error
}

// kernel holds the components that exist once in a process, however often the planes are assembled.
type kernel struct {
	Logger   *slog.Logger
	Store    store.Store
	Identity *identity.Service

	config     Config
	rootKey    *secrets.Root
	audit      *audit.Recorder
	supervisor *system.Workers
	requests   *rest.Metrics
	status     system.Config
	providers  *provider.Registry
	applies    *apply.Service
	linter     hubapi.Linter
	replica    *replica // nil with SQLite

	tls         *tls.Config // nil for plain HTTP
	fingerprint string
}

// Run starts a server, calls ready once it accepts requests, and serves until ctx is canceled or a
// component fails. ready may block until its context is canceled; an error from it stops the
// server. Requests and controllers stop first, then OpenTofu runs, then the store.
func Run(ctx context.Context, config Config, ready func(context.Context, *Server) error) (err error) {
	if err := config.Validate(); err != nil {
		return err
	}
	proxies, err := rest.ParseProxies(config.TrustedProxies)
	if err != nil {
		return fmt.Errorf("--trusted-proxies: %w", err)
	}
	s := &Server{config: config}
	defer func() { err = errors.Join(explainDamage(err), s.close()) }()
	buildRest := s.buildPlanes
	if config.DatabaseURL != "" {
		buildRest = s.buildReplica
	}
	if err := buildAll(ctx, s.buildKernel, s.buildApplies, s.buildLinter, buildRest); err != nil {
		return err
	}
	if wrap := config.Hooks.Middleware; wrap != nil {
		s.Handler = wrap(s.Handler)
	}
	s.apiBuilt.Store(true)

	listener, err := s.listen(config.Listen)
	if err != nil {
		return fmt.Errorf("%w; choose another address with --listen or FREEHOLD_LISTEN", err)
	}
	s.URL = baseURL(listener.Addr(), s.tls != nil)
	// Bootstrap comes last. A generated password is printed only once, in the ready line, so it would
	// be lost if a later step failed.
	if s.generatedPassword, err = s.Identity.Bootstrap(ctx, config.AdminPassword); err != nil {
		return errors.Join(err, listener.Close())
	}

	s.addHealthCheck("workers", s.supervisor.Health)
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error {
		return rest.Serve(ctx, listener, s.Handler, rest.ServeOptions{Logger: s.Logger, TLS: s.tls, TrustedProxies: proxies})
	})
	for _, worker := range s.workers {
		group.Go(func() error { return s.supervisor.Run(ctx, worker) })
	}
	group.Go(func() error { return ready(ctx, s) })
	return group.Wait()
}

func buildAll(ctx context.Context, steps ...func(context.Context) error) error {
	for _, build := range steps {
		if err := build(ctx); err != nil {
			return err
		}
	}
	return nil
}

// buildPlanes creates the planes, their controllers and the API. Among replicas, only the leader runs
// the workers that this adds.
func (s *Server) buildPlanes(ctx context.Context) error {
	s.controllers = reconcile.New(s.Store, s.Logger, s.metrics)
	s.onClose(s.controllers.Close)
	s.addHealthCheck("controllers", s.controllers.Health)
	s.workers = append(s.workers, s.controllers.Run)
	return buildAll(ctx, s.buildCloud, s.buildHub, s.buildAtlas, s.buildCloudProvider, s.buildEvents, s.buildBackups, s.buildAPI)
}

func (s *Server) listen(address string) (net.Listener, error) {
	listen := s.config.Hooks.Listen
	if listen == nil {
		listen = net.Listen
	}
	return listen("tcp", address)
}

// PrintReady writes the line that scripts wait for, with extra key=value fields.
func (s *Server) PrintReady(out io.Writer, extra ...string) error {
	fields := append([]string{"freehold ready", "api=" + s.URL, "data=" + string(s.config.Data)}, extra...)
	if s.fingerprint != "" {
		fields = append(fields, "fingerprint="+s.fingerprint)
	}
	if s.generatedPassword != "" {
		fields = append(fields, "user=admin", "password="+s.generatedPassword+" (not shown again)")
	}
	_, err := fmt.Fprintln(out, strings.Join(fields, "  "))
	return err
}

// buildKernel creates the components that all planes use.
func (s *Server) buildKernel(ctx context.Context) (err error) {
	tail := logtail.New(s.config.Version)
	if s.Logger, err = settings.Logger(s.config.LogLevel, tail); err != nil {
		return err
	}
	if err := os.MkdirAll(string(s.config.Data), 0o700); err != nil {
		return fmt.Errorf("--data: %w", err)
	}
	s.health = system.NewHealth(s.Logger, time.Now)

	s.Store, err = s.config.storage().openStore(ctx, s.storeKinds(), s.Logger)
	if err != nil {
		return err
	}
	s.onClose(s.Store.Close)
	s.health.Add(system.Checker{Name: "store", Required: true, Check: func(ctx context.Context) (string, error) { return "", s.Store.Check(ctx) }})
	if s.rootKey, err = s.config.storage().openRootKey(ctx, s.Store); err != nil {
		return err
	}
	if err := s.buildTLS(ctx); err != nil {
		return err
	}
	s.health.Add(system.Checker{Name: "root-key", Check: s.checkRootKey})
	if s.config.DatabaseURL != "" {
		if err := s.joinReplicas(ctx); err != nil {
			return err
		}
	}
	s.Identity, err = identity.New(identity.Config{
		Store: audited(s.Store), Logger: s.Logger, BcryptCost: s.config.Hooks.BcryptCost,
		// A signature alone grants nothing: a token also has a random ID, of which only the hash is stored.
		SigningKey: s.rootKey.PermanentKey("freehold identity signing key"),
	})
	if err != nil {
		return err
	}

	s.metrics = prometheus.NewRegistry()
	s.metrics.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	s.metrics.MustRegister(s.health, s.leaderGauge())
	if s.requests, err = rest.NewMetrics(s.metrics); err != nil {
		return err
	}
	s.watchDisk()
	s.status = system.Config{Version: s.config.Version, Metrics: s.metrics, Health: s.health, Log: tail.Read}
	if s.replica != nil {
		s.status.Replica = s.replica.name
	}
	if s.config.TLSCert == "" {
		s.status.Fingerprint = s.fingerprint
	}
	s.supervisor = &system.Workers{Logger: s.Logger}
	s.audit = audit.NewRecorder(s.Store, s.Logger, time.Now)
	s.addHealthCheck("audit", s.audit.Health)
	s.workers = append(s.workers, s.health.Run, s.Identity.Run, s.audit.Run)
	return nil
}

// onClose registers f to be called after the workers stop, in reverse order of registration.
func (s *Server) onClose(f func() error) { s.closers = append(s.closers, f) }

func (s *Server) close() (err error) {
	for _, closer := range slices.Backward(s.closers) {
		err = errors.Join(err, closer())
	}
	return err
}

// addHealthCheck adds a component to the status endpoint. Its failure does not affect readiness.
func (s *Server) addHealthCheck(name string, check func() (string, error)) {
	s.health.Add(system.Checker{Name: name, Check: func(context.Context) (string, error) { return check() }})
}

func baseURL(addr net.Addr, secure bool) string {
	host, port, err := net.SplitHostPort(addr.String())
	if err != nil {
		return addr.String()
	}
	if ip := net.ParseIP(host); ip != nil && ip.IsUnspecified() {
		host = "127.0.0.1"
	}
	scheme := "http"
	if secure {
		scheme = "https"
	}
	return scheme + "://" + net.JoinHostPort(host, port)
}
