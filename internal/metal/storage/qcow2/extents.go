package qcow2

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/metal/storage/nbd"
)

// exitTimeout is how long qemu-nbd may outlive its connection.
const exitTimeout = time.Minute

// Write durably fills the existing disk at path, which must be empty and have no backing file. Zeros take no
// space. The file is closed when Write returns. If the file system is full, the error wraps [syscall.ENOSPC].
func Write(ctx context.Context, user User, path string, extents extent.Seq) error {
	return serve(ctx, user, func(c *nbd.Client) error { return c.Fill(extents) }, "--cache=writeback", path)
}

// Extents yields the content of the chain at path without its holes. The disk must not exceed size bytes.
func Extents(ctx context.Context, user User, path string, size int64) extent.Seq {
	return func(yield func(extent.Extent, error) bool) {
		stopped := errors.New("the consumer stopped")
		err := serve(ctx, user, func(c *nbd.Client) error {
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
		}, "--read-only", path)
		if err != nil && !errors.Is(err, stopped) {
			yield(extent.Extent{}, err)
		}
	}
}

// serve calls use with a client of a new qemu-nbd, and waits for that process to exit.
func serve(ctx context.Context, user User, use func(*nbd.Client) error, args ...string) (err error) {
	listener, conn, err := connectedListener()
	if err != nil {
		return fmt.Errorf("create a socket for qemu-nbd: %w", err)
	}
	running, kill := context.WithCancel(ctx)
	defer kill()
	// Socket activation requires the ID of the process in its own environment.
	const script = `LISTEN_PID=$$ LISTEN_FDS=1 exec qemu-nbd --format=qcow2 "$@"`
	cmd := confined(running, user, append([]string{"sh", "-c", script, "sh"}, args...)...)
	cmd.ExtraFiles = []*os.File{listener}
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
