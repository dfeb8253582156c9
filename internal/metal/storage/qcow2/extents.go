package qcow2

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"time"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/nbd"
)

// exitTimeout is how long qemu-nbd may outlive its connection.
const exitTimeout = time.Minute

// Write durably fills the existing disk at path, which must be empty and have no backing file. Zeros take no
// space. The file is closed when Write returns. If the file system is full, the error wraps [syscall.ENOSPC].
func Write(ctx context.Context, user User, path string, extents extent.Seq) error {
	return Disk{User: user, Path: path, Format: image.QCOW2}.Write(ctx, extents)
}

// Disk is a disk that qemu-nbd can open.
type Disk struct {
	User   User
	Path   string
	Format image.Format
	// Config is set for a disk on the network. qemu-nbd can then use the network, and read Config at [ConfigPath].
	Config []byte
}

// ConfigPath is where qemu-nbd finds [Disk.Config].
const ConfigPath = "/proc/self/fd/4"

// Write is like the function [Write], for a disk of any format.
func (d Disk) Write(ctx context.Context, extents extent.Seq) error {
	return d.serve(ctx, func(c *nbd.Client) error { return c.Fill(extents) }, "--cache=writeback")
}

// Extents yields the content of the chain at path without its holes. The disk must not exceed size bytes.
func Extents(ctx context.Context, user User, path string, size int64) extent.Seq {
	return Disk{User: user, Path: path, Format: image.QCOW2}.Extents(ctx, size)
}

// Extents is like the function [Extents], for a disk of any format.
func (d Disk) Extents(ctx context.Context, size int64) extent.Seq {
	return func(yield func(extent.Extent, error) bool) {
		stopped := errors.New("the consumer stopped")
		err := d.serve(ctx, func(c *nbd.Client) error {
			disk := nbd.Disk{Data: c, Maps: []*nbd.Client{c}}
			for e, err := range disk.Extents(size) {
				if err != nil {
					return err
				}
				if !yield(e, nil) {
					return stopped
				}
			}
			return nil
		}, "--read-only")
		if err != nil && !errors.Is(err, stopped) {
			yield(extent.Extent{}, err)
		}
	}
}

// serve calls use with a client of a new qemu-nbd, and waits for that process to exit.
func (d Disk) serve(ctx context.Context, use func(*nbd.Client) error, mode string) (err error) {
	config, err := newMemoryFile(d.Config)
	if err != nil {
		return err
	}
	defer config.Close()
	listener, conn, err := connectedListener()
	if err != nil {
		return fmt.Errorf("create a socket for qemu-nbd: %w", err)
	}
	running, kill := context.WithCancel(ctx)
	defer kill()
	// Socket activation requires the ID of the process in its own environment.
	const script = `LISTEN_PID=$$ LISTEN_FDS=1 exec qemu-nbd "$@"`
	cmd := d.command(running, "sh", "-c", script, "sh", "--format="+string(d.Format), mode, d.Path)
	cmd.ExtraFiles = []*os.File{listener, config}
	exited := make(chan error, 1)
	go func() { exited <- execute(running, "qemu-nbd", cmd) }()
	defer func() {
		_ = conn.Close() // makes qemu-nbd exit
		timer := time.AfterFunc(exitTimeout, kill)
		defer timer.Stop()
		err = errors.Join(err, <-exited)
	}()
	client, err := nbd.Connect(conn, "", "")
	if err != nil {
		return fmt.Errorf("open the disk: %w", err)
	}
	return use(client)
}

// command is like [confined], but lets a network client connect to any number of servers.
func (d Disk) command(ctx context.Context, args ...string) *exec.Cmd {
	if d.Config == nil {
		return confined(ctx, d.User, args...)
	}
	var files unix.Rlimit
	_ = unix.Getrlimit(unix.RLIMIT_NOFILE, &files) // it fails only for an unknown resource
	cmd := unprivileged(ctx, d.User, append([]string{"prlimit", fmt.Sprint("--nofile=", files.Max), "--core=0", "--"}, args...))
	cmd.SysProcAttr.Cloneflags &^= unix.CLONE_NEWNET
	return cmd
}

// connectedListener returns a listening socket whose only connection, ever, is conn.
func connectedListener() (listener, conn *os.File, err error) {
	const kind = unix.SOCK_STREAM | unix.SOCK_CLOEXEC | unix.SOCK_NONBLOCK
	server, err := unix.Socket(unix.AF_UNIX, kind, 0)
	if err != nil {
		return nil, nil, err
	}
	client, err := unix.Socket(unix.AF_UNIX, kind, 0)
	if err != nil {
		return nil, nil, errors.Join(err, unix.Close(server))
	}
	if err := connectOnce(server, client); err != nil {
		return nil, nil, errors.Join(err, unix.Close(server), unix.Close(client))
	}
	return os.NewFile(uintptr(server), "listener"), os.NewFile(uintptr(client), "socket"), nil
}

// connectOnce uses an abstract address, which needs no disk space but which any process can reach. The backlog
// holds one connection, so connecting fails if another process came first. The shutdown refuses later ones.
func connectOnce(server, client int) error {
	if err := unix.Bind(server, &unix.SockaddrUnix{}); err != nil {
		return err
	}
	address, err := unix.Getsockname(server)
	if err != nil {
		return err
	}
	if err := unix.Listen(server, 0); err != nil {
		return err
	}
	if err := unix.Connect(client, address); err != nil {
		return err
	}
	return unix.Shutdown(server, unix.SHUT_RD)
}
