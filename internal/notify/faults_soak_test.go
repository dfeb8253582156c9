//go:build integration && soak

//soak:part server-faults

package notify_test

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

const patience = 5 * time.Minute

// await waits for a subject that contains text, and returns all subjects.
func (m *mailServer) await(text string) []string {
	m.t.Helper()
	return wait.Within(m.t, patience, "a message about "+text, func() ([]string, bool) {
		subjects := m.subjects()
		return subjects, slices.ContainsFunc(subjects, func(s string) bool { return strings.Contains(s, text) })
	})
}

// awaitBacklog waits until n messages wait for the channel mail.
func (s *server) awaitBacklog(n int) {
	s.t.Helper()
	wait.Within(s.t, patience, "the backlog has the expected size", func() (any, bool) {
		c, err := client.NotificationChannels(s.admin).Get(s.t.Context(), "mail")
		if err != nil {
			return err, false
		}
		return c.Status, c.Status.Pending == n
	})
}

// survivesKill causes a problem while the mail server is down, and has replace kill and replace the server.
func survivesKill(t *testing.T, m *mailServer, s *server, replace func() *server) {
	s.createChannel("mail", m.url())
	s.createChannel("hook", "http://127.0.0.1:1")
	if s.admin.TestNotificationChannel(t.Context(), "hook") == nil {
		t.Fatal("the test message was delivered")
	}
	s.awaitBacklog(1)
	s = replace()
	m.start()
	m.await("hook is failing")
	s.awaitBacklog(0)
	_, err := client.NotificationChannels(s.admin).Delete(t.Context(), "hook", client.DeleteOptions{})
	must(t, err)
	want := []string{"notification-channel/hook is failing", "notification-channel/hook no longer needs attention"}
	if got := m.await("no longer"); !slices.Equal(got, want) {
		t.Errorf("got the messages %q, want %q", got, want)
	}
}

func TestMessageSurvivesAKill(t *testing.T) {
	t.Parallel()
	m, dir := newMailServer(t), t.TempDir()
	s := startServer(t, m, dir)
	survivesKill(t, m, s, func() *server {
		s.Kill()
		return startServer(t, m, dir)
	})
}

func TestLeaderChangeAndDatabaseOutage(t *testing.T) {
	t.Parallel()
	m, db, shared := newMailServer(t), services.Postgres(t), t.TempDir()
	key := filepath.Join(shared, "root.key")
	must(t, os.WriteFile(key, []byte(strings.Repeat("1", 64)), 0o600))
	flags := []string{"--database-url", db.DSN, "--root-key-file", key, "--blob-dir", filepath.Join(shared, "blobs"), "--peer-listen", "127.0.0.1:0"}
	leader := startServer(t, m, t.TempDir(), flags...)
	wait.NoError(t, "the first replica leads", func() error {
		if err := leader.admin.TestNotificationChannel(t.Context(), "none"); !client.IsNotFound(err) {
			return errors.Join(errors.New("no leader has answered"), err)
		}
		return nil
	})
	follower := startServer(t, m, t.TempDir(), flags...)
	survivesKill(t, m, leader, func() *server {
		leader.Kill()
		return follower
	})
	db.Stop()
	if got := m.await("/store is failing"); len(got) != 3 {
		t.Errorf("got the messages %q, want one more", got)
	}
}

func TestFullDiskIsReported(t *testing.T) {
	t.Parallel()
	m, disk := newMailServer(t), t.TempDir()
	m.start()
	if err := unix.Mount("tmpfs", disk, "tmpfs", 0, "size=64m"); err != nil {
		t.Fatalf("mount a tmpfs (requires root): %v", err)
	}
	t.Cleanup(func() { _ = unix.Unmount(disk, unix.MNT_DETACH) })
	s := startServer(t, m, filepath.Join(disk, "data"))
	s.createChannel("mail", m.url())
	// The store frees a reserve when a write fails, so keep filling the disk until writes stay impossible.
	filler, err := os.Create(filepath.Join(disk, "filler"))
	must(t, err)
	defer filler.Close()
	wait.Within(t, patience, "writes fail", func() (error, bool) {
		for err := error(nil); err == nil; {
			_, err = filler.Write(make([]byte, 4096))
		}
		patch := `{"metadata": {"annotations": {"at": "` + time.Now().String() + strings.Repeat("x", 50_000) + `"}}}`
		_, err := client.NotificationChannels(s.admin).Patch(t.Context(), "mail", []byte(patch))
		return err, err != nil && strings.Contains(err.Error(), "space")
	})
	m.await("server/disk is failing")
	must(t, filler.Truncate(0))
	want := []string{"server/disk is failing", "server/disk no longer needs attention"}
	if got := m.await("no longer"); !slices.Equal(got, want) {
		t.Errorf("got the messages %q, want %q", got, want)
	}
}
