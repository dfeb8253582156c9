package apply

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/testkit"
)

// writeFile creates a file in a tenant's working directory.
func (d *fixture) writeFile(uid, name, content string) string {
	d.Helper()
	path := filepath.Join(string(d.Service.dir(uid)), name)
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		d.Fatal(err)
	}
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		d.Fatal(err)
	}
	return path
}

func TestTruncatedStateIsQuarantined(t *testing.T) {
	d := newFixture(t)
	whole := envelope(1, "l", "x")
	d.writeFile(d.tenant.UID, "runs/run-1/spool/000000000001.tfstate", whole)
	half := d.writeFile(d.tenant.UID, "work/errored.tfstate", whole[:len(whole)/2])
	d.fakeRun("run-1")
	if err := d.recoverStates(t.Context(), d.tenant.UID, "prod"); err != nil {
		t.Fatal(err)
	}
	if s := d.record().State; s == nil || s.Serial != 1 {
		t.Errorf("intact state was not recovered: %+v", s)
	}
	if _, err := os.Stat(half); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("truncated state was not moved: %v", err)
	}
	aside, err := filepath.Glob(filepath.Join(filepath.Dir(half), "errored.quarantined-*"))
	if err != nil || len(aside) != 1 {
		t.Errorf("quarantined files: %v, %v", aside, err)
	}
}

func TestLostDatabaseIsDetected(t *testing.T) {
	d := newFixture(t)
	kept := d.writeFile("uid-of-before", "runs/run-1/spool/000000000001.tfstate", envelope(1, "l", "x"))
	s := testkit.Store(t, cloud.Kinds()...)
	if err := os.Remove(filepath.Join(d.dir, "root.key")); err != nil {
		t.Fatal(err)
	}
	if _, err := New(t.Context(), d.config(s)); !errors.Is(err, ErrDatabaseLost) || !strings.Contains(err.Error(), d.Dir) {
		t.Errorf("New() = %v, want ErrDatabaseLost", err)
	}
	if _, err := os.Stat(kept); err != nil {
		t.Error(err)
	}
}

func TestRemoveOrphansKeepsStates(t *testing.T) {
	d := newFixture(t)
	d.fakeRun("run-1")
	kept := d.writeFile("uid-of-one", "runs/run-1/spool/000000000001.tfstate", envelope(1, "l", "x"))
	gone := d.writeFile("uid-of-two", "runs/run-1/log.jsonl", "")
	if err := d.removeOrphans(map[string]bool{d.tenant.UID: true}); err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(kept); err != nil {
		t.Error(err)
	}
	if _, err := os.Stat(gone); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("orphaned directory was not removed: %v", err)
	}
}
