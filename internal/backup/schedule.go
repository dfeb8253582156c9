package backup

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"path"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"freehold.dev/freehold/internal/kernel/blob"
)

const (
	// MinInterval is the shortest interval of a schedule, and the delay after a failure.
	MinInterval = time.Minute
	// attemptTimeout limits one backup, including its upload.
	attemptTimeout = time.Hour
	timeLayout     = "20060102T150405Z"
)

// BlobDir is the directory of the blob store that has the scheduled backups.
const BlobDir = "backups"

// ScheduleConfig configures a [Schedule].
type ScheduleConfig struct {
	Blobs blob.Store
	// Installation is part of each key. The schedule ignores the backups of other installations, so
	// that a server that has lost its data does not delete the backups that it needs.
	Installation string
	Interval     time.Duration
	// RotatedAt, if set, returns when a key was last rotated. A backup is due at once if the newest is older.
	// It is called every [MinInterval].
	RotatedAt func() time.Time
	// Keep is the number of backups to retain, at least 1.
	Keep int
	// Take writes a backup to a temporary file and calls upload with it.
	Take     func(ctx context.Context, upload func(file string) error) error
	Logger   *slog.Logger
	Registry prometheus.Registerer
}

// Schedule keeps recent backups in a blob store. The keys there are its only state, so a restart or
// a move to another process neither skips nor repeats a backup.
type Schedule struct {
	config ScheduleConfig
	// lastSuccess has no labels. It is a vector so that it can be absent while Run is not running.
	lastSuccess *prometheus.GaugeVec

	mu     sync.Mutex
	detail string
	err    error
}

const idleDetail = "taken by the leader"

// NewSchedule returns a schedule and registers its metric.
func NewSchedule(config ScheduleConfig) *Schedule {
	s := &Schedule{config: config, detail: idleDetail, lastSuccess: prometheus.NewGaugeVec(prometheus.GaugeOpts{
		Name: "freehold_backup_last_success_timestamp_seconds",
		Help: "Start time of the newest scheduled backup in the blob store, or 0 if none is known.",
	}, nil)}
	config.Registry.MustRegister(s.lastSuccess)
	return s
}

// Run takes a backup whenever the newest is older than the interval, until ctx is done. It may be
// called again after it returns.
func (s *Schedule) Run(ctx context.Context) error {
	s.report("no backup yet", nil)
	defer s.report(idleDetail, nil)
	defer s.lastSuccess.Reset()
	for {
		newest, err := s.reconcile(ctx)
		if ctx.Err() != nil {
			return nil //nolint:nilerr // the error is due to the shutdown
		}
		delay := time.Until(newest.Add(s.config.Interval))
		if err != nil {
			delay = MinInterval
			s.lastSuccess.WithLabelValues() // Export 0 if the blob store has never been listed.
			s.report("", err)
			s.config.Logger.Error("scheduled backup failed; will retry", "error", err, "retry_in", delay)
		} else {
			s.report("newest is "+s.key(newest), nil)
		}
		if !s.await(ctx, delay, newest) {
			return nil
		}
	}
}

// await waits for delay, or until a rotation has outdated the newest backup. It returns false once ctx is done.
func (s *Schedule) await(ctx context.Context, delay time.Duration, newest time.Time) bool {
	for due := time.After(delay); ; {
		select {
		case <-ctx.Done():
			return false
		case <-due:
			return true
		case <-time.After(MinInterval):
		}
		if s.predatesRotation(newest) {
			return true
		}
	}
}

// predatesRotation reports whether a key was rotated after a backup. It ignores a rotation in the future,
// due to a wrong clock; otherwise a backup every minute would displace all older ones.
func (s *Schedule) predatesRotation(backup time.Time) bool {
	if s.config.RotatedAt == nil {
		return false
	}
	at := s.config.RotatedAt()
	return backup.Before(at) && !at.After(time.Now())
}

// reconcile takes a backup if one is due, and deletes old ones. It returns the time of the newest.
func (s *Schedule) reconcile(ctx context.Context) (newest time.Time, err error) {
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	all, err := s.config.Blobs.List(ctx, BlobDir)
	if err != nil {
		return newest, fmt.Errorf("list backups: %w", err)
	}
	now := time.Now().UTC().Truncate(time.Second)
	var keys []string
	for _, key := range all {
		started, _, _ := strings.Cut(path.Base(key), "-")
		at, err := time.Parse(timeLayout, started)
		ours := err == nil && key == s.key(at)
		// A backup from the future, due to a wrong clock, must not suspend the schedule.
		if ours && at.Before(now.Add(s.config.Interval)) {
			keys = append(keys, key)
			newest = at
		}
	}
	s.lastSuccess.WithLabelValues().Set(float64(max(newest.Unix(), 0)))
	if !now.Before(newest.Add(s.config.Interval)) || s.predatesRotation(newest) {
		key := s.key(now)
		if err := s.config.Take(ctx, func(file string) error { return s.upload(ctx, key, file) }); err != nil {
			return newest, fmt.Errorf("take backup %s: %w", key, err)
		}
		keys = append(keys, key)
		newest = now
		s.lastSuccess.WithLabelValues().Set(float64(now.Unix()))
		s.config.Logger.Info("took a scheduled backup", "key", key)
	}
	for _, key := range keys[:max(0, len(keys)-s.config.Keep)] {
		if err := s.config.Blobs.Delete(ctx, key); err != nil {
			return newest, fmt.Errorf("delete old backup %s: %w", key, err)
		}
	}
	return newest, nil
}

// key returns the blob key of the backup that started at a time in UTC.
func (s *Schedule) key(started time.Time) string {
	return fmt.Sprintf("%s/%s-%s.backup", BlobDir, started.Format(timeLayout), s.config.Installation)
}

func (s *Schedule) upload(ctx context.Context, key, file string) error {
	f, err := os.Open(file)
	if err != nil {
		return err
	}
	defer func() { _ = f.Close() }()
	return s.config.Blobs.Put(ctx, key, f)
}

func (s *Schedule) report(detail string, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.detail, s.err = detail, err
}

// Health returns a description of the schedule's state, or the error of the last attempt if it failed.
func (s *Schedule) Health() (string, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.detail, s.err
}
