package launcher

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// A VM's lock file carries two byte-range locks. The exclusive claim lock is held during launch and
// cleanup. The liveness lock is inherited by QEMU and held until it exits. Both are open file
// description locks, so the kernel releases them on exit and they can be tested without being
// acquired.
const (
	lockName     = "lock"
	claimByte    = 0
	livenessByte = 1
	holderSize   = 256
)

var (
	// ErrHeld means that the VM is running or being launched.
	ErrHeld = errors.New("the virtual machine's lock is held")
	// ErrClaimed means that a launcher or daemon holds the claim, normally briefly. It wraps ErrHeld.
	ErrClaimed = fmt.Errorf("%w for a launch or cleanup", ErrHeld)
	// ErrRevoked means that the launch was canceled before QEMU started.
	ErrRevoked = errors.New("the launch was revoked")
)

// Holder identifies the process that holds the lock. It is the content of the lock file.
type Holder struct {
	Slot int `json:"slot"`
	PID  int `json:"pid,omitempty"`
	// Start is the process start time in clock ticks. It guards against PID reuse.
	Start     uint64    `json:"start,omitempty"`
	StartedAt time.Time `json:"started_at,omitzero"`
	BootID    string    `json:"boot_id,omitempty"`
	// TPMPID and TPMStart identify swtpm, which shares the lock.
	TPMPID   int    `json:"tpm_pid,omitempty"`
	TPMStart uint64 `json:"tpm_start,omitempty"`
	// Stopping is set once systemd has begun to stop the process.
	Stopping bool `json:"stopping,omitempty"`
}

// Claim grants exclusive access to the files of a VM that is not running.
type Claim struct {
	file   *os.File
	Holder Holder
}

// NewClaim creates the lock file in dir if necessary and claims it. It returns ErrHeld if the VM is
// running and ErrClaimed if it is already claimed.
func NewClaim(dir string, slot int) (*Claim, error) {
	for {
		c, err := claim(dir, os.O_CREATE)
		if errors.Is(err, ErrRevoked) {
			continue // removed between open and lock
		}
		if err != nil {
			return nil, err
		}
		c.Holder = Holder{Slot: slot}
		if err := c.write(); err != nil {
			return nil, errors.Join(err, c.Release())
		}
		return c, nil
	}
}

// OpenClaim claims an existing lock file. Besides the errors of NewClaim, it returns os.ErrNotExist
// if the file is missing, and ErrRevoked if it was removed concurrently.
func OpenClaim(dir string) (*Claim, error) {
	return claim(dir, 0)
}

func claim(dir string, flags int) (*Claim, error) {
	path := filepath.Join(dir, lockName)
	f, err := os.OpenFile(path, os.O_RDWR|flags, 0o600)
	if err != nil {
		return nil, fmt.Errorf("claim the VM: %w", err)
	}
	c := &Claim{file: f}
	if err := c.lock(path); err != nil {
		return nil, errors.Join(err, c.Release())
	}
	return c, nil
}

func (c *Claim) lock(path string) error {
	if err := setLock(c.file, unix.F_WRLCK, claimByte); err != nil {
		return err
	}
	if held, err := isLocked(c.file, livenessByte, 1); err != nil || held {
		return errors.Join(err, ErrHeld)
	}
	// The file may have been removed or replaced since it was opened.
	opened, err := c.file.Stat()
	if err != nil {
		return fmt.Errorf("identify the lock file: %w", err)
	}
	current, err := os.Stat(path)
	if errors.Is(err, os.ErrNotExist) {
		return ErrRevoked
	}
	if err != nil {
		return fmt.Errorf("identify the lock file: %w", err)
	}
	if !os.SameFile(opened, current) {
		return ErrRevoked
	}
	c.Holder, err = readHolder(c.file)
	return err
}

func (c *Claim) write() error {
	data, err := json.Marshal(c.Holder)
	if err != nil {
		return fmt.Errorf("encode lock holder: %w", err)
	}
	// A single fixed-length write is atomic if the process is killed.
	if _, err := c.file.WriteAt(fmt.Appendf(nil, "%-*s\n", holderSize-1, data), 0); err != nil {
		return fmt.Errorf("record lock holder: %w", err)
	}
	return nil
}

// Release releases the claim.
func (c *Claim) Release() error {
	// Closing alone would leave the lock with any child that has been forked but has not yet called exec.
	return errors.Join(setLock(c.file, unix.F_UNLCK, claimByte), c.file.Close())
}

// RemoveLock deletes the lock file.
func (c *Claim) RemoveLock() error { return os.Remove(c.file.Name()) }

// inherit returns a descriptor that holds the liveness lock. It is read-only so that QEMU cannot
// modify the file.
func (c *Claim) inherit() (*os.File, error) {
	f, err := os.Open(c.file.Name())
	if err != nil {
		return nil, err
	}
	if err := setLock(f, unix.F_RDLCK, livenessByte); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// FindHolder returns the process that holds the VM lock, or nil if it is free. It waits for a new
// launcher to record its PID, and kills a swtpm that has outlived its QEMU.
func FindHolder(ctx context.Context, dir string) (*Holder, error) {
	f, err := os.OpenFile(filepath.Join(dir, lockName), os.O_RDWR, 0)
	if errors.Is(err, os.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("find lock holder: %w", err)
	}
	defer f.Close()
	for {
		// The two-byte range covers both the claim lock and the liveness lock.
		if held, err := isLocked(f, claimByte, 2); err != nil || !held {
			return nil, err
		}
		if h, err := readHolder(f); err == nil && h.PID != 0 {
			if start, err := StartTime(h.PID); err == nil && start == h.Start {
				return &h, nil
			}
			h.killOrphanedTPM(f)
		}
		select {
		case <-ctx.Done():
			return nil, fmt.Errorf("find the process that holds the virtual machine's lock: %w", ctx.Err())
		case <-time.After(time.Millisecond):
		}
	}
}

func readHolder(f *os.File) (Holder, error) {
	var h Holder
	data, err := io.ReadAll(io.NewSectionReader(f, 0, holderSize))
	if err != nil {
		return h, fmt.Errorf("read lock holder: %w", err)
	}
	if !json.Valid(data) { // new, or corrupted by a power loss
		return h, nil
	}
	return h, json.Unmarshal(data, &h)
}

func setLock(f *os.File, kind int16, at int64) error {
	err := unix.FcntlFlock(f.Fd(), unix.F_OFD_SETLK, &unix.Flock_t{Type: kind, Whence: io.SeekStart, Start: at, Len: 1})
	if errors.Is(err, unix.EAGAIN) || errors.Is(err, unix.EACCES) {
		return ErrClaimed // Only the claim lock can conflict; the liveness lock is shared.
	}
	if err != nil {
		return fmt.Errorf("set lock on %s: %w", f.Name(), err)
	}
	return nil
}

func isLocked(f *os.File, at, length int64) (bool, error) {
	l := unix.Flock_t{Type: unix.F_WRLCK, Whence: io.SeekStart, Start: at, Len: length}
	if err := unix.FcntlFlock(f.Fd(), unix.F_OFD_GETLK, &l); err != nil {
		return true, fmt.Errorf("test lock on %s: %w", f.Name(), err)
	}
	return l.Type != unix.F_UNLCK, nil
}

// StartTime returns the start time of a process in clock ticks since boot.
func StartTime(pid int) (uint64, error) {
	stat, err := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/stat")
	if err != nil {
		return 0, fmt.Errorf("read process start time: %w", err)
	}
	// The second field is the command name in parentheses, which may contain any character.
	nameEnd := strings.LastIndexByte(string(stat), ')')
	_, rest, found := strings.Cut(string(stat[nameEnd+1:]), " ")
	fields := strings.Fields(rest)
	const startTime = 22 - 3 // starttime is field 22 in proc(5), and fields[0] is field 3
	if !found || len(fields) <= startTime {
		return 0, errors.New("malformed process status")
	}
	return strconv.ParseUint(fields[startTime], 10, 64)
}
