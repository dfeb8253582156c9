package sqlite_test

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/testkit/proctest"
)

func TestFileModes(t *testing.T) {
	ctx := context.Background()
	dir := filepath.Join(t.TempDir(), "data")
	path := filepath.Join(dir, "store.db")
	s, err := sqlite.Open(ctx, path, sqlite.Options{Kinds: tenants})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	if err := s.Update(ctx, func(tx store.Tx) error { return tx.PutBlob("a", []byte("b")) }); err != nil {
		t.Fatal(err)
	}
	files, err := os.ReadDir(dir)
	if err != nil {
		t.Fatal(err)
	}
	if len(files) < 4 {
		t.Errorf("%d files, want the database, its log, the log's index and the lock", len(files))
	}
	for _, f := range files {
		info, err := f.Info()
		if err != nil {
			t.Fatal(err)
		}
		if mode := info.Mode().Perm(); mode != 0o600 {
			t.Errorf("%s has mode %o, want 600", f.Name(), mode)
		}
	}
}

// holderEnv makes the test binary hold the store at the given path open.
const holderEnv = "FREEHOLD_SQLITE_HOLDER"

func TestOpenRejectsSecondProcess(t *testing.T) {
	ctx := context.Background()
	if path := os.Getenv(holderEnv); path != "" {
		s, err := sqlite.Open(ctx, path, sqlite.Options{Kinds: tenants})
		_, _ = fmt.Fprintln(os.Stdout, "opened", err)
		_, _ = io.Copy(io.Discard, os.Stdin)
		_ = s.Close()
		return
	}
	path := filepath.Join(t.TempDir(), "store.db")
	cmd := exec.Command(os.Args[0], "-test.run=^TestOpenRejectsSecondProcess$")
	cmd.Env = append(os.Environ(), holderEnv+"="+path)
	stdin, err := cmd.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	holder := proctest.Start(t, cmd)
	if line := holder.ReadyLine(); line != "opened <nil>" {
		t.Errorf("child printed %q", line)
	}
	_, err = sqlite.Open(ctx, path, sqlite.Options{Kinds: tenants})
	if err == nil || !strings.Contains(err.Error(), fmt.Sprintf("process %d", holder.PID())) {
		t.Errorf("got %v, want an error that names process %d", err, holder.PID())
	}
	_ = stdin.Close()
	_ = holder.Wait()
	s, err := sqlite.Open(ctx, path, sqlite.Options{Kinds: tenants})
	if err != nil {
		t.Fatalf("Open after the child exited: %v", err)
	}
	_ = s.Close()
}

func TestOpenRejectsOtherFiles(t *testing.T) {
	ctx := context.Background()
	for name, content := range map[string]string{
		"Text": strings.Repeat("not a database. ", 100),
	} {
		t.Run(name, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "store.db")
			if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
				t.Fatal(err)
			}
			if s, err := sqlite.Open(ctx, path, sqlite.Options{Kinds: tenants}); err == nil {
				_ = s.Close()
				t.Error("opened")
			}
			if after, err := os.ReadFile(path); string(after) != content || err != nil {
				t.Errorf("the file was changed: %v", err)
			}
		})
	}
}
