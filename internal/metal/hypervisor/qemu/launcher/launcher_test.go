package launcher

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/testkit/wait"
)

func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == "vm-exec" {
		os.Exit(Main(os.Args[2:], os.Stderr))
	}
	os.Exit(m.Run())
}

// plan returns a minimal plan that runs command.
func plan(command ...string) Plan { return Plan{Argv: command, UID: 200001, GID: 200000} }

// run runs a launcher to completion and returns its output.
func run(t *testing.T, dir string) (string, error) {
	t.Helper()
	out, err := exec.Command(os.Args[0], "vm-exec", dir).CombinedOutput()
	return string(out), err
}

func newVMDir(t *testing.T, p Plan) string {
	t.Helper()
	dir := t.TempDir()
	c, err := NewClaim(dir, 3)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(c.SetPlan(p), c.Release()); err != nil {
		t.Fatal(err)
	}
	return dir
}

func TestSuspendedPlanIsReusedWithoutWriting(t *testing.T) {
	dir := newVMDir(t, plan("/bin/true"))
	path := filepath.Join(dir, planName)
	written := time.Unix(1, 0)
	c, err := OpenClaim(dir)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(os.Chtimes(path, written, written), c.Suspend(), c.Suspend(), c.Release()); err != nil {
		t.Fatal(err)
	}
	if out, err := run(t, dir); err == nil || !strings.Contains(out, ErrRevoked.Error()) {
		t.Fatalf("suspended: %v %s", err, out)
	}
	c, err = OpenClaim(dir)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(c.SetPlan(plan("/bin/true")), c.Release()); err != nil {
		t.Fatal(err)
	}
	if info, err := os.Stat(path); err != nil || !info.ModTime().Equal(written) {
		t.Errorf("the plan was written again: %v, %v", info, err)
	}
}

func TestPlanRunsOnce(t *testing.T) {
	dir := newVMDir(t, plan("/bin/true"))
	// Without root, the first launch fails after it has read the plan.
	if out, _ := run(t, dir); strings.Contains(out, ErrRevoked.Error()) {
		t.Fatalf("first launch: %s", out)
	}
	if out, err := run(t, dir); err == nil || !strings.Contains(out, ErrRevoked.Error()) {
		t.Errorf("second launch = %v, %q; want %q", err, out, ErrRevoked)
	}
}

func TestRevoke(t *testing.T) {
	mark := filepath.Join(t.TempDir(), "mark")
	dir := newVMDir(t, plan("/bin/touch", mark))
	c, err := OpenClaim(dir)
	if err != nil {
		t.Fatal(err)
	}
	if out, err := run(t, dir); err == nil || !strings.Contains(out, ErrHeld.Error()) {
		t.Fatalf("while it is claimed: %v %s", err, out)
	}
	if err := c.Revoke(); err != nil {
		t.Fatal(err)
	}
	c.Release()
	if out, err := run(t, dir); err == nil || !strings.Contains(out, ErrRevoked.Error()) {
		t.Fatalf("revoked: %v %s", err, out)
	}
	if c, err = OpenClaim(dir); err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(c.RemoveLock(), c.Release()); err != nil {
		t.Fatal(err)
	}
	if out, err := run(t, dir); err == nil {
		t.Fatalf("removed: %s", out)
	}
	if entries, _ := os.ReadDir(dir); len(entries) > 0 {
		t.Errorf("leftover files: %v", entries)
	}
}

// A lock file that was removed or replaced after it was opened cannot be claimed.
func TestClaimReplacedFile(t *testing.T) {
	dir := newVMDir(t, plan("/bin/true"))
	path := filepath.Join(dir, lockName)
	f, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if err := os.Remove(path); err != nil {
		t.Fatal(err)
	}
	if err := (&Claim{file: f}).lock(path); !errors.Is(err, ErrRevoked) {
		t.Fatalf("claimed: %v", err)
	}
	c, err := NewClaim(dir, 4)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Release()
	if err := setLock(f, unix.F_UNLCK, claimByte); err != nil {
		t.Fatal(err)
	}
	if err := (&Claim{file: f}).lock(path); !errors.Is(err, ErrRevoked) {
		t.Fatalf("claimed: %v", err)
	}
}

func TestFindHolderWaitsForPID(t *testing.T) {
	dir := newVMDir(t, plan("/bin/true"))
	c, err := OpenClaim(dir)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	if h, err := FindHolder(ctx, dir); !errors.Is(err, context.DeadlineExceeded) {
		t.Fatalf("FindHolder before the PID is written = %+v, %v", h, err)
	}
	found := make(chan *Holder)
	go func() {
		h, err := FindHolder(t.Context(), dir)
		if err != nil {
			t.Error(err)
		}
		found <- h
	}()
	c.Holder.PID = os.Getpid()
	if c.Holder.Start, err = StartTime(os.Getpid()); err != nil {
		t.Fatal(err)
	}
	if err := c.write(); err != nil {
		t.Fatal(err)
	}
	if h := wait.Receive(t, "FindHolder returns", found); h == nil || h.PID != os.Getpid() {
		t.Fatalf("holder = %+v", h)
	}
	c.Release()
	if h, err := FindHolder(t.Context(), filepath.Join(dir, "nowhere")); h != nil || err != nil {
		t.Fatalf("without a file: %+v %v", h, err)
	}
}

// A lock file corrupted by a power loss is treated as empty.
func TestCorruptLockFile(t *testing.T) {
	dir := t.TempDir()
	claim, err := NewClaim(dir, 7)
	if err != nil {
		t.Fatal(err)
	}
	path := claim.file.Name()
	if err := claim.Release(); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, make([]byte, 100), 0o600); err != nil {
		t.Fatal(err)
	}
	if holder, err := FindHolder(t.Context(), dir); holder != nil || err != nil {
		t.Errorf("holder = %+v, %v", holder, err)
	}
	if claim, err = NewClaim(dir, 7); err != nil || claim.Holder.Slot != 7 {
		t.Fatalf("%+v, %v", claim, err)
	}
	if err := claim.Release(); err != nil {
		t.Error(err)
	}
}

// Between fork and exec, any child of the daemon has a duplicate of the claim's descriptor.
func TestReleaseWithDuplicateDescriptor(t *testing.T) {
	dir := t.TempDir()
	first, err := NewClaim(dir, 1)
	if err != nil {
		t.Fatal(err)
	}
	duplicate, err := unix.Dup(int(first.file.Fd()))
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(duplicate)
	if err := first.Release(); err != nil {
		t.Fatal(err)
	}
	second, err := OpenClaim(dir)
	if err != nil {
		t.Fatalf("OpenClaim after Release: %v", err)
	}
	second.Release()
}
