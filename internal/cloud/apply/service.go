package apply

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/singleflight"

	"freehold.dev/freehold/internal/cloud/record"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// Service starts and monitors OpenTofu runs and records their results. It does no work for idle
// tenants.
type Service struct {
	Config
	template string
	url      string
	server   *http.Server

	tofuCheck, supervisorCheck *binaryCheck
	// preparing is locked while the template is checked or written.
	preparing sync.Mutex

	// wg tracks the goroutines that Close waits for.
	wg     sync.WaitGroup
	ctx    context.Context
	cancel context.CancelFunc

	readers sync.Map // SHA-256 of a password → readGrant
	secrets sync.Map // UID → *talos.Secrets
	leases  sync.Map // UID → *lease.Observer of a remote run
	pulls   singleflight.Group

	mu      sync.Mutex
	closed  bool
	active  map[string]bool        // by tenant UID
	waiting []string               // names of queued tenants, oldest first
	expiry  map[string]*time.Timer // startTimeout timers by tenant name
	plans   chan struct{}          // semaphore for all plans
	checks  chan struct{}          // semaphore for drift checks

	setUpErr      error
	startFailures map[string]startFailure // by tenant UID
}

// New starts the state backend on loopback and adopts the runs of a previous server process. The
// caller must call Close. On a full disk, New succeeds, but runs cannot start until there is space.
func New(ctx context.Context, c Config) (*Service, error) {
	if err := c.setDefaults(); err != nil {
		return nil, err
	}
	// Runs have their own working directories, so the paths passed to them must be absolute.
	var err error
	if c.Dir, err = fspath.Abs(c.Dir); err != nil {
		return nil, fmt.Errorf("resolve the OpenTofu directory: %w", err)
	}
	l, err := c.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, fmt.Errorf("listen for state backend: %w", err)
	}
	s := &Service{
		Config: c, template: tofu.Template(c.Dir, c.Tofu), url: "http://" + l.Addr().String(), active: map[string]bool{}, expiry: map[string]*time.Timer{},
		plans: make(chan struct{}, c.MaxParallel), checks: make(chan struct{}, max(1, c.MaxParallel/4)),
		startFailures: map[string]startFailure{},
	}
	s.ctx, s.cancel = context.WithCancel(context.WithoutCancel(ctx))
	s.server = rest.NewServer(s.runHandler(), rest.ServeOptions{Logger: c.Logger})
	s.wg.Go(func() { _ = s.server.Serve(l) })
	s.tofuCheck = newBinaryCheck(c.Tofu.Path, c.Tofu.Check)
	s.supervisorCheck = newBinaryCheck(c.Supervisor[0], func(ctx context.Context) error { return tofu.CheckSupervisor(ctx, c.Supervisor) })
	switch err := s.setUp(ctx); {
	case err == nil:
	case isFull(err), errors.Is(err, store.ErrCorrupt):
		s.wg.Go(s.retrySetUp)
	default:
		s.cancel()
		_ = s.server.Close()
		s.wg.Wait()
		return nil, err
	}
	return s, nil
}

// setUp performs the writes that must precede the first run. It is idempotent.
func (s *Service) setUp(ctx context.Context) (err error) {
	defer func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.setUpErr = err
	}()
	s.preparing.Lock()
	err = s.prepare(ctx)
	s.preparing.Unlock()
	if err != nil {
		return err
	}
	return s.adopt(ctx)
}

// prepare writes the files that all runs share. The caller holds s.preparing.
func (s *Service) prepare(ctx context.Context) error {
	if err := os.MkdirAll(s.Dir, 0o700); err != nil {
		return fmt.Errorf("create the OpenTofu directory: %w", err)
	}
	if _, err := tofu.Prepare(ctx, s.Dir, s.Tofu, s.Mirror); err != nil {
		return err
	}
	return tofu.PublishBackend(s.Dir, s.url)
}

const repairTimeout = time.Minute

// repairTemplate prepares the template again if it has been deleted.
func (s *Service) repairTemplate(ctx context.Context) error {
	s.preparing.Lock()
	defer s.preparing.Unlock()
	if tofu.Prepared(s.template) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, repairTimeout)
	defer cancel()
	if err := s.prepare(ctx); err != nil {
		return fmt.Errorf("prepare for OpenTofu runs: %w", err)
	}
	return nil
}

const setUpRetry = 2 * time.Second

// retrySetUp repeats setUp until it succeeds, or finds corruption, which is permanent.
func (s *Service) retrySetUp() {
	for err := s.setUpError(); err != nil && !errors.Is(err, store.ErrCorrupt); err = s.setUp(s.ctx) {
		select {
		case <-s.ctx.Done():
			return
		case <-time.After(setUpRetry):
		}
	}
}

// setUpError returns the reason why setUp has not succeeded yet, or nil.
func (s *Service) setUpError() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.setUpErr != nil {
		return fmt.Errorf("prepare for OpenTofu runs: %w", s.setUpErr)
	}
	return nil
}

// isFull reports whether err is due to a lack of space. It also checks the message, because the
// OpenTofu process reports its errors only as text.
func isFull(err error) bool {
	text := err.Error()
	return errors.Is(err, store.ErrFull) || strings.Contains(text, syscall.ENOSPC.Error()) || strings.Contains(text, syscall.EDQUOT.Error())
}

// Close interrupts the active runs and waits until they have been settled. If ctx is done first,
// the remaining runs continue, and the next server process adopts them.
func (s *Service) Close(ctx context.Context) error {
	s.mu.Lock()
	s.closed = true
	s.mu.Unlock()
	var errs []error
	for _, uid := range s.activeUIDs() {
		if rec, err := s.Record(ctx, uid); err == nil && rec.Run != nil {
			errs = append(errs, s.dir(uid).Interrupt(rec.Run.ID))
		}
	}
	for len(s.activeUIDs()) > 0 && ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case <-time.After(20 * time.Millisecond):
		}
	}
	s.cancel()
	errs = append(errs, s.server.Close())
	s.wg.Wait()
	return errors.Join(errs...)
}

func (s *Service) activeUIDs() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Keys(s.active))
}

func (s *Service) dir(uid string) tofu.Dir { return tofu.Dir(filepath.Join(s.Dir, uid)) }

// readPending returns the set of UIDs that have stored data, and the records with unfinished work.
func (s *Service) readPending(ctx context.Context) (known map[string]bool, pending []*Record, err error) {
	known = map[string]bool{}
	err = s.Store.View(ctx, func(r store.Reader) error {
		infos, err := r.Blobs(record.Prefix)
		if err != nil {
			return fmt.Errorf("list tenant records: %w", err)
		}
		for _, info := range infos {
			uid, isApplyRecord := applyRecord.TenantOf(info.Name)
			known[uid] = true
			if !isApplyRecord {
				continue
			}
			rec, err := ReadRecord(r, uid)
			if err != nil {
				return err
			}
			if rec.Run != nil || rec.Queued != nil {
				pending = append(pending, rec)
			}
		}
		return nil
	})
	return known, pending, err
}

// adopt resumes the work of the previous server process and removes orphaned directories.
func (s *Service) adopt(ctx context.Context) error {
	known, pending, err := s.readPending(ctx)
	if err != nil {
		return err
	}
	for _, rec := range pending {
		if err := s.adoptTenant(ctx, rec); err != nil {
			return fmt.Errorf("resume applies of tenant %q: %w", rec.Tenant, err)
		}
	}
	return errors.Join(s.clearPlans(), s.removeOrphans(known))
}

// adoptTenant drops the tenant's queued apply, which the controller requests again if it is still
// needed, and resumes monitoring its run. On a single server, a run that has already exited is left
// for the controller to settle. A replica always settles its own runs.
func (s *Service) adoptTenant(ctx context.Context, rec *Record) error {
	if s.Replica == "" { // Among replicas, the queue belongs to the leader.
		if err := s.withRecord(ctx, rec.UID, dropQueued); err != nil {
			return err
		}
	}
	if rec.Run == nil || s.isRemote(rec) {
		return nil
	}
	busy, err := s.dir(rec.UID).Busy()
	if (busy || rec.Owner != "") && s.acquire(rec.UID, rec.Tenant, true) == nil {
		s.Logger.InfoContext(ctx, "adopted running apply", "tenant", rec.Tenant, "run", rec.Run.ID)
		s.monitor(rec.UID, rec.Tenant, *rec.Run)
	}
	return err
}

// removeOrphans removes the directories of unknown tenants, unless they contain leftover states.
//
// A directory is created after its record and removed before it. If there are directories but no
// records at all, it therefore returns ErrDatabaseLost. Replicas skip that check, because another
// replica may have erased the tenants.
func (s *Service) removeOrphans(known map[string]bool) error {
	entries, err := os.ReadDir(s.Dir)
	if err != nil {
		return fmt.Errorf("list working directories: %w", err)
	}
	var orphans []string
	for _, e := range entries {
		if isTenantDir(e) && !known[e.Name()] {
			orphans = append(orphans, e.Name())
		}
	}
	if len(known) == 0 && len(orphans) > 0 && s.Replica == "" {
		return fmt.Errorf("%w: %s has working directories for %d tenants, but the database has none: "+
			"restore the database from a backup, or move the directory away to start over",
			ErrDatabaseLost, s.Dir, len(orphans))
	}
	for _, uid := range orphans {
		if left, err := s.dir(uid).Leftovers(); err != nil || len(left) > 0 {
			s.Logger.Warn("keeping directory of unknown tenant because it contains leftover state", "dir", string(s.dir(uid)), "error", err)
			continue
		}
		if err := s.dir(uid).RemoveAll(); err != nil && !errors.Is(err, tofu.ErrBusy) {
			return err
		}
	}
	return nil
}
