package host

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"
)

func TestDiskUsage(t *testing.T) {
	now := time.Now()
	base := t.TempDir()
	dir := filepath.Join(base, "vms")
	if err := errors.Join(os.Mkdir(dir, 0o700), os.WriteFile(filepath.Join(base, "unrelated.iso"), make([]byte, 8<<20), 0o600)); err != nil {
		t.Fatal(err)
	}
	size := &Meter{BaseDir: base, Limits: Limits{VirtualMachines: 7}, Now: func() time.Time { return now }}
	before, err := size.Total(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if before.MemoryMiB <= 0 || before.StorageMiB <= 0 || before.CPUMillicores <= 0 || before.VirtualMachineCount != 7 {
		t.Fatalf("%+v", before)
	}
	// A sparse file counts by its allocated blocks.
	f, err := os.Create(filepath.Join(dir, "disk"))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if err := f.Truncate(1 << 40); err != nil {
		t.Fatal(err)
	}
	if _, err := f.Write(make([]byte, 8<<20)); err != nil {
		t.Fatal(err)
	}
	if err := f.Sync(); err != nil {
		t.Fatal(err)
	}
	// Hard links count once.
	if err := errors.Join(os.Mkdir(filepath.Join(base, "snapshots"), 0o700), os.Link(f.Name(), filepath.Join(base, "snapshots", "disk"))); err != nil {
		t.Fatal(err)
	}
	now = now.Add(usageTTL)
	if _, err := size.Total(t.Context()); err != nil {
		t.Fatal(err)
	}
	if mib := size.usedBytes >> 20; mib < 8 || mib > 15 {
		t.Errorf("usage = %d MiB, want about 8", mib)
	}
}

func TestLimits(t *testing.T) {
	dir := t.TempDir()
	all, err := (&Meter{BaseDir: dir}).Total(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	less, err := (&Meter{BaseDir: dir, Limits: Limits{MemoryReserveMiB: all.MemoryMiB + 1, StorageMiB: 5}}).Total(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if less.MemoryMiB != 0 || less.StorageMiB != 5 {
		t.Errorf("%+v", less)
	}
}

func TestDiskUsageOfSymlinkedDirectory(t *testing.T) {
	link := filepath.Join(t.TempDir(), "vms")
	if err := os.Symlink(t.TempDir(), link); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(link, "disk"), make([]byte, 1<<20), 0o600); err != nil {
		t.Fatal(err)
	}
	meter := &Meter{BaseDir: filepath.Dir(link)}
	if _, err := meter.Total(t.Context()); err != nil || meter.usedBytes == 0 {
		t.Errorf("usage = %d bytes, %v; want about 1 MiB", meter.usedBytes, err)
	}
}
