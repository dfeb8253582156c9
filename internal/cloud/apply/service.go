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
	"time"

	"golang.org/x/sync/singleflight"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/store"
)

// Service starts and monitors OpenTofu runs and records their results. It does no work for idle
// tenants.
type Service struct {
	Config
	template string
	url      string
	server   *http.Server

	// wg tracks the goroutines that Close waits for.
	wg     sync.WaitGroup
	ctx    context.Context
	cancel context.CancelFunc

	readers sync.Map // SHA-256 of a password → readGrant
	secrets sync.Map // UID → *talos.Secrets
	pulls   singleflight.Group

	mu      sync.Mutex
	closed  bool
	active  map[string]bool        // by tenant UID
	waiting []string               // names of queued tenants, oldest first
	expiry  map[string]*time.Timer // startTimeout timers by tenant name
	plans   chan struct{}          // semaphore for all plans
	checks  chan struct{}          // semaphore for drift checks
}

// New starts the state backend on loopback and adopts the runs of a previous server process. The
// caller must call Close.
func New(ctx context.Context, c Config) (*Service, error) {
	if err := c.setDefaults(); err != nil {
		return nil, err
	}
	// Runs have their own working directories, so the paths passed to them must be absolute.
	var err error
	if c.Dir, err = filepath.Abs(c.Dir); err != nil {
		return nil, err
	}
	if err := os.MkdirAll(c.Dir, 0o700); err != nil {
		return nil, err
	}
	template, err := tofu.Prepare(ctx, c.Dir, c.Tofu, c.Mirror)
	if err != nil {
		return nil, err
	}
	l, err := c.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, fmt.Errorf("listen for state backend: %w", err)
	}
	s := &Service{
		Config: c, template: template, url: "http://" + l.Addr().String(), active: map[string]bool{}, expiry: map[string]*time.Timer{},
		plans: make(chan struct{}, c.MaxParallel), checks: make(chan struct{}, max(1, c.MaxParallel/4)),
	}
	s.ctx, s.cancel = context.WithCancel(context.WithoutCancel(ctx))
	s.server = &http.Server{Handler: s.StateHandler(), ReadHeaderTimeout: 10 * time.Second}
	s.wg.Go(func() { _ = s.server.Serve(l) })
	err = tofu.PublishBackend(c.Dir, s.url)
	if err == nil {
		err = s.adopt(ctx)
	}
	if err != nil {
		s.cancel()
		_ = s.server.Close()
		s.wg.Wait()
		return nil, err
	}
	return s, nil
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

// Health summarizes the current load. It returns an error if the OpenTofu binary is missing.
func (s *Service) Health() (string, error) {
	if _, err := os.Stat(s.Tofu.Path); err != nil {
		return "", fmt.Errorf("find OpenTofu binary: %w", err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return fmt.Sprintf("%d running, %d queued", len(s.active), len(s.waiting)), nil
}

func (s *Service) dir(uid string) tofu.Dir { return tofu.Dir(filepath.Join(s.Dir, uid)) }

// adopt resumes the work of the previous server process and removes orphaned directories.
func (s *Service) adopt(ctx context.Context) error {
	known := map[string]bool{}
	var pending []*Record
	err := s.Store.View(ctx, func(r store.Reader) error {
		infos, err := r.Blobs(blobPrefix)
		if err != nil {
			return err
		}
		for _, info := range infos {
			uid, name, _ := strings.Cut(strings.TrimPrefix(info.Name, blobPrefix), "/")
			if known[uid] = true; name != "record" {
				continue
			}
			rec, err := ReadRecord(r, uid)
			if err != nil {
				return err
			}
			legacy, err := r.Scan(legacyHistoryTable, store.Scan{Key: uid, Limit: 1})
			if err != nil {
				return err
			}
			if rec.Run != nil || rec.Queued != nil || len(legacy) > 0 {
				pending = append(pending, rec)
			}
		}
		return nil
	})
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

// adoptTenant migrates the tenant's history and monitors its run if that is still active. The
// controller settles a run that has exited, and queues an apply again if it is still needed.
func (s *Service) adoptTenant(ctx context.Context, rec *Record) error {
	err := s.withRecord(ctx, rec.UID, func(tx store.Tx, rec *Record) error {
		if err := errors.Join(migrateHistory(tx, rec), dropQueued(tx, rec)); err != nil || rec.Run == nil {
			return err
		}
		// A run started by an earlier release has no apply object yet.
		if _, err := cloud.Applies.Get(tx, cloud.SubName(rec.Tenant, rec.Run.ID)); !errors.Is(err, store.ErrNotFound) {
			return err
		}
		return putApply(tx, rec, runningApply(*rec.Run, tofu.Progress{}))
	})
	if err != nil || rec.Run == nil {
		return err
	}
	busy, err := s.dir(rec.UID).Busy()
	if busy && s.acquire(rec.UID, rec.Tenant, true) == nil {
		s.Logger.InfoContext(ctx, "adopted running apply", "tenant", rec.Tenant, "run", rec.Run.ID)
		s.monitor(rec.UID, rec.Tenant, *rec.Run)
	}
	return err
}

// removeOrphans removes the directories of unknown tenants, unless they contain leftover states. A
// directory is created after its record and removed before it, so directories without any records
// at all mean ErrDatabaseLost.
func (s *Service) removeOrphans(known map[string]bool) error {
	entries, err := os.ReadDir(s.Dir)
	if err != nil {
		return err
	}
	var orphans []string
	for _, e := range entries {
		if isTenantDir(e) && !known[e.Name()] {
			orphans = append(orphans, e.Name())
		}
	}
	if len(known) == 0 && len(orphans) > 0 {
		return fmt.Errorf("%w: %s has working directories for %d tenants, but the database has none: restore the database from a backup, or move the directory away to start over",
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
