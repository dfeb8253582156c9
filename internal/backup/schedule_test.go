package backup_test

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"freehold.dev/freehold/internal/backup"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/testkit/bubble"
)

func TestSchedule(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		blobs, registry := blob.Dir(t.TempDir()), prometheus.NewRegistry()
		foreign := []string{"backups/19990101T000000Z-other.backup", "backups/20990101T000000Z-own.backup", "backups/notes"}
		for _, key := range foreign {
			if err := blobs.Put(t.Context(), key, strings.NewReader("")); err != nil {
				t.Fatal(err)
			}
		}
		var failing atomic.Bool
		s := backup.NewSchedule(backup.ScheduleConfig{
			Blobs: blobs, Installation: "own", Interval: time.Hour, Keep: 2, Logger: slog.New(slog.DiscardHandler), Registry: registry,
			Take: func(_ context.Context, upload func(string) error) error {
				if failing.Load() {
					return errors.New("injected fault")
				}
				return upload(os.DevNull)
			},
		})
		// run runs the schedule for d, and then checks the times of day of the backups.
		run := func(d time.Duration, want ...string) {
			t.Helper()
			ctx, stop := context.WithCancel(t.Context())
			defer synctest.Wait()
			defer stop()
			go s.Run(ctx)
			<-time.After(d)
			synctest.Wait()
			for i, at := range want {
				want[i] = "backups/20000101T" + at + "00Z-own.backup"
			}
			if keys, err := blobs.List(ctx, "backups"); err != nil || !slices.Equal(keys, slices.Concat(foreign[:1], want, foreign[1:])) {
				t.Errorf("got %v, %v; want %v", keys, err, want)
			}
			if _, err := s.Health(); (err != nil) != failing.Load() {
				t.Errorf("health: %v", err)
			}
			metrics, _ := registry.Gather()
			if at := time.Unix(int64(metrics[0].Metric[0].Gauge.GetValue()), 0).UTC(); !strings.Contains(want[len(want)-1], at.Format("T1504")) {
				t.Errorf("the gauge is %v", at)
			}
		}
		run(40*time.Minute, "0000")
		run(10*time.Minute, "0000")         // A restart does not repeat a backup,
		run(20*time.Minute, "0000", "0100") // or delay the next.
		failing.Store(true)
		run(3*time.Hour, "0000", "0100")
		failing.Store(false)
		run(time.Hour, "0410", "0510")
		if metrics, _ := registry.Gather(); len(metrics) != 0 {
			t.Errorf("a stopped schedule exports %v", metrics)
		}
	})
}

func TestRotationMakesABackupDue(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		blobs := blob.Dir(t.TempDir())
		run := func(rotatedAt time.Time, want int) {
			t.Helper()
			ctx, stop := context.WithTimeout(t.Context(), 10*time.Minute)
			defer stop()
			backup.NewSchedule(backup.ScheduleConfig{
				Blobs: blobs, Interval: 24 * time.Hour, Keep: 50, Logger: slog.New(slog.DiscardHandler), Registry: prometheus.NewRegistry(),
				RotatedAt: func() time.Time { return rotatedAt },
				Take:      func(_ context.Context, upload func(string) error) error { return upload(os.DevNull) },
			}).Run(ctx)
			if keys, err := blobs.List(t.Context(), "backups"); err != nil || len(keys) != want {
				t.Errorf("got %v, %v; want %d backups", keys, err, want)
			}
		}
		run(time.Time{}, 1)
		rotatedAt := time.Now()
		run(rotatedAt, 2)
		run(rotatedAt, 2)
		run(time.Now().Add(90*time.Second), 3) // while the server runs
		run(time.Now().Add(time.Hour), 3)      // a wrong clock
	})
}
