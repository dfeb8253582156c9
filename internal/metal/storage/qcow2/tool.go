package qcow2

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strconv"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/metal/image"
)

// Resource limits for qemu-img and qemu-nbd, which parse untrusted files.
const (
	toolMemory   = 4 << 30
	toolFiles    = 256
	checkTimeout = 10 * time.Minute
	copyTimeout  = 12 * time.Hour
)

// User is the identity that QEMU's tools run as. It should have access only to the files involved.
type User struct{ UID, GID int }

// Check returns ErrFormat if the file's metadata is inconsistent.
func Check(ctx context.Context, user User, path string) error {
	err := run(ctx, user, checkTimeout, "check", "-q", "-f", string(image.QCOW2), path)
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		switch exit.ExitCode() {
		case 3: // leaked clusters are harmless
			return nil
		case 1, 2:
			// qemu-img uses the same exit codes for a file that it cannot open. Opening the file as raw
			// tells the two cases apart, because that succeeds for any readable file.
			if err := run(ctx, user, checkTimeout, "info", "-f", string(image.Raw), path); err != nil {
				return fmt.Errorf("cannot read the file as UID %d; check the permissions of the base directory: %w", user.UID, err)
			}
			return fmt.Errorf("%w: metadata is corrupt", ErrFormat)
		}
	}
	return err
}

// Resize sets the disk's size.
func Resize(ctx context.Context, user User, path string, bytes int64) error {
	return run(ctx, user, checkTimeout, "resize", "-q", "-f", string(image.QCOW2), path, strconv.FormatInt(bytes, 10))
}

// Rebase changes the backing file of the overlay at path, copying in the data it would lose. It is
// safe to interrupt and repeat, because data and metadata are written through before the header
// changes.
func Rebase(ctx context.Context, user User, path, backing string, format image.Format) error {
	args := []string{"rebase", "-q", "-t", "writethrough", "-f", string(image.QCOW2), "-b", backing}
	if backing != "" {
		args = append(args, "-F", string(format))
	}
	return run(ctx, user, copyTimeout, append(args, path)...)
}

// Flatten copies the contents of the chain at from into the existing empty disk at to.
func Flatten(ctx context.Context, user User, from string, format image.Format, to string) error {
	return run(ctx, user, copyTimeout, "convert", "-q", "-n", "--target-is-zero", "-f", string(format), "-O", string(image.QCOW2), from, to)
}

// ReadStart returns the first n bytes of the disk at path, or fewer if the disk is smaller.
func ReadStart(ctx context.Context, user User, path string, format image.Format, n int) ([]byte, error) {
	// qemu-img needs a file that it can open and seek in.
	out, err := newMemoryFile(nil)
	if err != nil {
		return nil, err
	}
	defer out.Close()
	err = runTo(ctx, user, checkTimeout, out,
		"dd", "-f", string(format), "-O", string(image.Raw), "bs="+strconv.Itoa(n), "count=1", "if="+path, "of=/proc/self/fd/1")
	if err != nil {
		return nil, err
	}
	return io.ReadAll(io.LimitReader(out, int64(n)))
}

// newMemoryFile returns a file without a name, which a child of any user can open through its descriptor.
func newMemoryFile(content []byte) (*os.File, error) {
	fd, err := unix.MemfdCreate("file", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("create a memory file: %w", err)
	}
	f := os.NewFile(uintptr(fd), "file")
	if _, err := f.Write(content); err != nil {
		return nil, errors.Join(fmt.Errorf("write a memory file: %w", err), f.Close())
	}
	return f, nil
}

// run executes qemu-img. Its output is discarded because it contains host paths.
func run(ctx context.Context, user User, limit time.Duration, args ...string) error {
	return runTo(ctx, user, limit, nil, args...)
}

func runTo(ctx context.Context, user User, limit time.Duration, stdout io.Writer, args ...string) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	cmd := confined(ctx, user, append([]string{"qemu-img"}, args...)...)
	cmd.Stdout = stdout
	return execute(ctx, "qemu-img "+args[0], cmd)
}

// confined returns a command that has resource limits and dies with this process. If this process is root, it
// runs as user without network access.
func confined(ctx context.Context, user User, args ...string) *exec.Cmd {
	// The child sets its own limits: setting another user's requires CAP_SYS_RESOURCE, which root
	// lacks in some containers.
	return unprivileged(ctx, user, slices.Concat([]string{"prlimit"}, limitFlags(), args))
}

// limitFlags returns the arguments of prlimit that precede the program.
func limitFlags(extra ...string) []string {
	return append(extra, "--as="+strconv.Itoa(toolMemory), "--nofile="+strconv.Itoa(toolFiles), "--core=0", "--")
}

// unprivileged is [confined] without the resource limits.
func unprivileged(ctx context.Context, user User, args []string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Dir = "/"
	cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "LC_ALL=C"}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Pdeathsig: syscall.SIGKILL}
	if os.Geteuid() == 0 {
		cmd.SysProcAttr.Credential = &syscall.Credential{Uid: uint32(user.UID), Gid: uint32(user.GID)}
		cmd.SysProcAttr.Cloneflags = syscall.CLONE_NEWNET | syscall.CLONE_NEWIPC
	}
	return cmd
}

// execute runs a confined command, which takes over its extra files.
func execute(ctx context.Context, name string, cmd *exec.Cmd) error {
	// Pdeathsig fires when the parent thread exits, so keep the thread alive.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	err := cmd.Start()
	for _, f := range cmd.ExtraFiles {
		_ = f.Close()
	}
	if err != nil {
		return fmt.Errorf("start %s: %w", name, err)
	}
	if err := cmd.Wait(); err != nil {
		if ctx.Err() != nil {
			err = errors.Join(context.Cause(ctx), err)
		}
		return fmt.Errorf("%s: %w", name, err)
	}
	return nil
}
