package qcow2

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/metal/fsutil"
)

// jailRoot is where a jail is mounted, in a mount namespace of its own. Every host has this directory, and
// keeps none of a jail's files in it.
const jailRoot = "/sys"

// jail is a read-only root directory with nothing but the files that one command needs. It exists only in
// memory, and disappears with the command.
type jail struct {
	// programDir has the programs and their libraries. Its name is random, so that a disk cannot refer even
	// to those.
	programDir string
	// files are keyed by their paths in the jail.
	files map[string]jailFile
}

type jailFile struct {
	path     string
	writable bool
}

func newJail() *jail {
	// QEMU uses /dev/null to find out which file locks the kernel has.
	return &jail{programDir: "/" + rand.Text(), files: map[string]jailFile{os.DevNull: {path: os.DevNull, writable: true}}}
}

// command is like [confined], but the command sees only the jail and its own processes, and cannot make a
// file larger than maxFileBytes.
func (j *jail) command(ctx context.Context, user User, maxFileBytes int64, name string, args ...string) (*exec.Cmd, error) {
	if os.Geteuid() != 0 {
		return nil, fmt.Errorf("confine %s: metald must run as root", name)
	}
	prlimit, err := j.addProgram(ctx, "prlimit")
	if err != nil {
		return nil, err
	}
	program, err := j.addProgram(ctx, name)
	if err != nil {
		return nil, err
	}
	limits := limitFlags("--fsize=" + strconv.FormatInt(maxFileBytes, 10))
	cmd := unprivileged(ctx, user, slices.Concat(prlimit, limits, program, args))
	// Each arena takes address space, and there can be eight for each CPU.
	cmd.Env = []string{"LC_ALL=C", "MALLOC_ARENA_MAX=2"}
	cmd.SysProcAttr.Chroot = jailRoot
	cmd.SysProcAttr.Cloneflags |= unix.CLONE_NEWPID
	return cmd, nil
}

// addProgram adds a program and its libraries, and returns the arguments that start it.
func (j *jail) addProgram(ctx context.Context, name string) ([]string, error) {
	add := func(name, path string) string {
		inside := filepath.Join(j.programDir, filepath.Base(name))
		j.files[inside] = jailFile{path: path}
		return inside
	}
	// This is what ldd does. A static program prints its version instead.
	trace := exec.CommandContext(ctx, name, "--version")
	trace.Env = []string{"LD_TRACE_LOADED_OBJECTS=1"}
	libraries, err := trace.Output()
	if err != nil {
		return nil, fmt.Errorf("list the libraries of %s: %w", name, err)
	}
	var loader []string
	for line := range strings.Lines(string(libraries)) {
		switch fields := strings.Fields(line); {
		case len(fields) >= 2 && filepath.IsAbs(fields[0]):
			// A library that the host preloads has the same form, but comes earlier.
			loader = []string{add(fields[0], fields[0]), "--library-path", j.programDir}
		case len(fields) >= 3 && fields[1] == "=>" && filepath.IsAbs(fields[2]):
			add(fields[0], fields[2])
		}
	}
	return append(loader, add(name, trace.Path)), nil
}

// execute builds the jail and runs one of its commands.
func (j *jail) execute(ctx context.Context, name string, cmd *exec.Cmd) error {
	return onDisposableThread(func() error {
		if err := j.mount(); err != nil {
			return fmt.Errorf("confine %s: %w", name, err)
		}
		return execute(ctx, name, cmd)
	})
}

// onDisposableThread calls f on a thread that exits afterward.
func onDisposableThread(f func() error) error {
	done := make(chan error)
	go func() {
		runtime.LockOSThread()
		if unix.Gettid() == unix.Getpid() {
			// The main thread never exits. Occupy it, so that the next attempt gets another.
			defer runtime.UnlockOSThread()
			done <- onDisposableThread(f)
			return
		}
		done <- f()
	}()
	return <-done
}

// mount moves the calling thread to a new mount namespace that has the jail at jailRoot.
func (j *jail) mount() error {
	if err := unix.Unshare(unix.CLONE_NEWNS); err != nil {
		return fmt.Errorf("create a mount namespace: %w", err)
	}
	unix.Umask(0o022) // the thread no longer shares it
	// The host's unmounts still arrive, so that a long conversion keeps no file system busy.
	if err := unix.Mount("", "/", "", unix.MS_REC|unix.MS_SLAVE, ""); err != nil {
		return fmt.Errorf("stop the propagation of mounts: %w", err)
	}
	if err := unix.Mount("jail", jailRoot, "tmpfs", 0, "mode=755,size=64k"); err != nil {
		return fmt.Errorf("mount the root directory: %w", err)
	}
	for inside, file := range j.files {
		if err := file.bind(filepath.Join(jailRoot, inside)); err != nil {
			return fmt.Errorf("mount %s: %w", filepath.Base(inside), fsutil.StripPath(err))
		}
	}
	if err := errors.Join(makeReadOnly(jailRoot), unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)); err != nil {
		return fmt.Errorf("seal the root directory: %w", err)
	}
	return nil
}

func (f jailFile) bind(to string) error {
	// Opening the mount point would let a concurrent fork hold it open for writing, and keep the root writable.
	if err := errors.Join(os.MkdirAll(filepath.Dir(to), 0o711), unix.Mknod(to, unix.S_IFREG, 0)); err != nil {
		return err
	}
	if err := unix.Mount(f.path, to, "", unix.MS_BIND, ""); err != nil || f.writable {
		return err
	}
	return makeReadOnly(to)
}

func makeReadOnly(mountPoint string) error {
	return unix.Mount("", mountPoint, "", unix.MS_REMOUNT|unix.MS_BIND|unix.MS_RDONLY|unix.MS_NOSUID|unix.MS_NODEV, "")
}
