package server

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"golang.org/x/sync/errgroup"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/filelock"
	"freehold.dev/freehold/internal/kernel/lease"
	"freehold.dev/freehold/internal/kernel/peer"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/system"
)

// replica is the part of a server that exists only with a shared database.
//
// A replica builds the planes twice; each result is called an assembly. The first assembly serves the
// API and runs no workers. It forwards operations that need a plane's in-memory state to the leader's
// peer address, even if this replica is the leader. The second runs the workers. It is built anew for
// each term as the leader, so that no stale state survives from an earlier term.
type replica struct {
	name    string
	version string
	elector *lease.Elector
	peers   *peer.Network
	// leader is the assembly of the current term, or nil.
	leader    atomic.Pointer[Server]
	stepDowns lease.StepDowns
}

const (
	// handoverGrace is how long forwarded requests may continue when a term ends.
	handoverGrace = 3 * time.Second
	// electionPause is enough for another replica to take over a released lease.
	electionPause = 2 * time.Second
	// peerHealthPath serves the health of the leader's components on the peer address. The query
	// has the name and the version of the replica that asks.
	peerHealthPath    = "/peer/health"
	peerHealthTimeout = 3 * time.Second
)

// joinReplicas makes s a replica. It must be called before anything uses s.Store.
func (s *Server) joinReplicas(ctx context.Context) error {
	name, err := s.claimReplicaName(ctx)
	if err != nil {
		return err
	}
	elector := lease.NewElector(s.Store, s.Logger)
	peers, err := peer.New(s.rootKey.Key("freehold replica tls"), elector)
	if err != nil {
		return err
	}
	s.onClose(peers.Close)
	s.Store = lease.Fence(s.Store)
	s.workers = append(s.workers, s.watchRootKey)
	s.replica = &replica{name: name, version: s.config.Version, elector: elector, peers: peers}
	return nil
}

// claimReplicaName locks the data directory, and returns the name that is stored in it, which it
// generates at the first start. The name identifies the directory rather than the process, because
// OpenTofu runs belong to their working directories.
func (s *Server) claimReplicaName(ctx context.Context) (string, error) {
	if err := replicaFormat.Ensure(string(s.config.Data)); err != nil {
		return "", fmt.Errorf("--data: %w", err)
	}
	f, err := os.OpenFile(s.config.Data.replica(), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return "", fmt.Errorf("--data: %w", err)
	}
	s.onClose(f.Close)
	if err := filelock.Lock(ctx, f); err != nil {
		return "", fmt.Errorf("--data: %s: %w; each replica needs a data directory of its own", f.Name(), err)
	}
	stored, err := io.ReadAll(f)
	if err != nil {
		return "", fmt.Errorf("read replica name: %w", err)
	}
	if name := strings.TrimSpace(string(stored)); name != "" {
		return name, nil
	}
	host, _ := os.Hostname()
	name := strings.ToLower(host + "-" + rand.Text()[:6])
	_, err = fmt.Fprintln(f, name)
	if err := errors.Join(err, f.Sync()); err != nil {
		return "", fmt.Errorf("save replica name: %w", err)
	}
	return name, nil
}

// newAssembly returns a server that shares the kernel of s, but has its own health checks, metrics,
// workers and closers.
func (s *Server) newAssembly() *Server {
	a := &Server{kernel: s.kernel, metrics: prometheus.NewRegistry(), health: system.NewHealth(s.Logger, time.Now)}
	a.metrics.MustRegister(a.health)
	return a
}

// buildReplica builds the API of a replica, and adds the worker that campaigns for the leadership.
func (s *Server) buildReplica(ctx context.Context) error {
	r := s.replica
	listener, err := s.listen(s.config.PeerListen)
	if err != nil {
		return fmt.Errorf("%w; choose another address with --peer-listen", err)
	}
	s.onClose(func() error {
		_ = listener.Close() // campaign may have closed it
		return nil
	})
	address, err := peer.Advertise(s.config.PeerAddress, listener.Addr())
	if err != nil {
		return fmt.Errorf("--peer-address: %w", err)
	}
	s.Logger.Info("running as a replica", "replica", r.name, "address", address)
	s.workers = append(s.workers, func(ctx context.Context) error {
		return s.campaign(ctx, listener, lease.Holder{Name: r.name, Address: address})
	})
	s.health.Add(system.Checker{Name: "leader", Check: r.checkLeader})
	if s.config.S3URL == "" && s.config.BlobDir == "" {
		s.addHealthCheck("blobs", r.checkLocalBlobs)
	}
	s.notifyOfReplica()
	s.status.Metrics = prometheus.Gatherers{s.metrics, r}
	s.status.Leader = func(ctx context.Context) []meta.ComponentStatus {
		components, _ := r.leaderHealth(ctx) // checkLeader reports the error
		return components
	}

	front := s.newAssembly()
	front.forwardTo = r.peers
	s.onClose(front.close)
	if err := front.buildPlanes(ctx); err != nil {
		return err
	}
	s.API, s.Handler = front.API, front.Handler
	return nil
}

// campaign leads whenever it gets the lease, until ctx is done. It closes the listener after each
// term: a refused connection tells another replica that its forwarded request was not received.
func (s *Server) campaign(ctx context.Context, listener net.Listener, self lease.Holder) error {
	defer func() {
		// Keep following the lease briefly: requests in progress may be waiting for the next leader.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), electionPause)
		defer cancel()
		s.replica.elector.Follow(ctx)
	}()
	for {
		term, err := s.replica.elector.Acquire(ctx, self)
		if err != nil {
			return nil //nolint:nilerr // ctx is done
		}
		err = s.lead(ctx, term, listener)
		_ = listener.Close()
		term.Release(ctx)
		if ctx.Err() != nil {
			return nil
		}
		s.Logger.Warn("no longer the leader", "error", err)
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(electionPause):
		}
		if listener, err = s.listen(listener.Addr().String()); err != nil {
			return fmt.Errorf("--peer-listen: %w", err)
		}
	}
}

// lead runs the planes and serves them to the replicas until ctx is done or the term ends.
func (s *Server) lead(ctx context.Context, term *lease.Term, listener net.Listener) (err error) {
	ctx, cancel := term.Bind(ctx)
	defer cancel()
	ctx, end := context.WithCancelCause(ctx)
	defer end(nil)
	if err := s.Store.View(ctx, s.rootKey.Check); err != nil {
		return err
	}
	leader := s.newAssembly()
	leader.stepDown = func(cause error) {
		if s.replica.stepDowns.Allow(term.Epoch()) {
			end(fmt.Errorf("%w: it has stepped down: %w", lease.ErrLost, cause))
		}
	}
	leader.requests = nil // the replica that receives a request counts it
	defer func() { err = errors.Join(err, context.Cause(ctx), leader.close()) }()
	if err := leader.buildPlanes(ctx); err != nil {
		return err
	}
	versions := newReplicaVersions(s.config.Version)
	leader.addHealthCheck("replicas", versions.health)
	s.replica.leader.Store(leader)
	defer s.replica.leader.Store(nil)
	if err := s.applies.Lead(ctx); err != nil {
		return err
	}

	group, groupCtx := errgroup.WithContext(ctx)
	for _, worker := range append(leader.workers, leader.health.Run) {
		group.Go(func() error { return s.supervisor.Run(groupCtx, worker) })
	}
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == peerHealthPath {
			if query := r.URL.Query(); query.Has("replica") {
				versions.record(query.Get("replica"), query.Get("version"))
			}
			leader.health.ServeHTTP(w, r)
			return
		}
		ctx, cancel := term.Bind(r.Context())
		defer cancel()
		leader.Handler.ServeHTTP(w, r.WithContext(ctx))
	})
	group.Go(func() error {
		return s.replica.peers.Serve(groupCtx, listener, handler, rest.ServeOptions{Logger: s.Logger, Grace: handoverGrace})
	})
	return group.Wait()
}

func (s *Server) leaderGauge() prometheus.Collector {
	opts := prometheus.GaugeOpts{Name: "freehold_leader", Help: "Whether this server runs the controllers. A single server always does."}
	return prometheus.NewGaugeFunc(opts, func() float64 {
		if s.replica != nil && s.replica.leader.Load() == nil {
			return 0
		}
		return 1
	})
}

// Gather implements [prometheus.Gatherer] for the metrics of the current term.
func (r *replica) Gather() ([]*dto.MetricFamily, error) {
	if leader := r.leader.Load(); leader != nil {
		return leader.metrics.Gather()
	}
	return nil, nil
}

// leaderHealth returns the status of the components that only the leader runs.
func (r *replica) leaderHealth(ctx context.Context) (components []meta.ComponentStatus, err error) {
	ctx, cancel := context.WithTimeout(ctx, peerHealthTimeout)
	defer cancel()
	query := url.Values{"replica": {r.name}, "version": {r.version}}
	err = r.peers.Get(ctx, peerHealthPath+"?"+query.Encode(), &components)
	return components, err
}

// checkLeader returns an error unless there is a leader and this replica can reach it.
func (r *replica) checkLeader(ctx context.Context) (string, error) {
	if _, err := r.leaderHealth(ctx); err != nil {
		return "", err
	}
	leader, _, err := r.elector.Leader()
	if err != nil {
		return "", err
	}
	if leader.Name == r.name {
		return fmt.Sprintf("this replica, %s, is the leader", r.name), nil
	}
	return fmt.Sprintf("this replica, %s, follows %s at %s", r.name, leader.Name, leader.Address), nil
}

// checkLocalBlobs is the health check of a replica that keeps blobs in its own data directory. It
// fails if another replica is the leader, because that one cannot see them.
func (r *replica) checkLocalBlobs() (string, error) {
	if leader, _, err := r.elector.Leader(); err == nil && leader.Name != r.name {
		return "", errors.New("each replica has its own images, snapshots and backups; set --s3-url, or set --blob-dir to a shared directory")
	}
	return "in the data directory, which suits only one replica", nil
}
