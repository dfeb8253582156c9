package linux

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"runtime"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"
)

const (
	selfNamespace = "/proc/self/ns/net"
	// maxClosing limits the threads that closeLater occupies for one namespace.
	maxClosing = 4
)

// namespace is an open network namespace. Its inode is not reused while it is open.
type namespace struct {
	fd    int
	inode uint64
	// isSelf is true for the namespace of this process.
	isSelf bool
	// closing runs the calls of closeLater.
	closing errgroup.Group
}

// openNamespace returns os.ErrNotExist if path is missing or, after an interrupted creation, has no
// namespace mounted on it.
func openNamespace(path string) (*namespace, error) {
	fd, err := unix.Open(path, unix.O_RDONLY|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, &os.PathError{Op: "open", Path: path, Err: err}
	}
	var fs unix.Statfs_t
	var st unix.Stat_t
	err = errors.Join(unix.Fstatfs(fd, &fs), unix.Fstat(fd, &st))
	if err == nil && fs.Type != unix.NSFS_MAGIC {
		err = &os.PathError{Op: "open", Path: path, Err: os.ErrNotExist}
	}
	if err != nil {
		_ = unix.Close(fd)
		return nil, err
	}
	n := &namespace{fd: fd, inode: st.Ino, isSelf: path == selfNamespace}
	n.closing.SetLimit(maxClosing)
	return n, nil
}

// closeLater closes a socket of the namespace in the background. The kernel waits for an RCU grace period, often
// over 10 ms, when it closes a packet socket, or any netfilter socket after a change to nftables. The socket's work
// has taken effect by then, so a guest that is starting or paused for a migration need not wait.
func (n *namespace) closeLater(closeSocket func() error) { n.closing.Go(closeSocket) }

func (n *namespace) close() {
	_ = n.closing.Wait() // a socket is released even if closing it fails
	_ = unix.Close(n.fd)
	n.fd = -1
}

// procPath returns a path with which other processes can enter the namespace until it is closed.
func (n *namespace) procPath() string { return fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), n.fd) }

func (n *namespace) isMountedAt(path string) bool {
	var st unix.Stat_t
	return unix.Stat(path, &st) == nil && st.Ino == n.inode
}

// createNamespace creates a persistent namespace at path.
func createNamespace(path string) (*namespace, error) {
	return mountNamespace(path, func() error { return unix.Unshare(unix.CLONE_NEWNET) })
}

// mountNamespace mounts at path the namespace into which enter moves the calling thread.
func mountNamespace(path string, enter func() error) (*namespace, error) {
	if err := makeSharedMount(filepath.Dir(path)); err != nil {
		return nil, fmt.Errorf("prepare %s for network namespaces: %w", filepath.Dir(path), err)
	}
	f, err := os.OpenFile(path, os.O_RDONLY|os.O_CREATE, 0o444)
	if err != nil {
		return nil, fmt.Errorf("create mount point for network namespace: %w", err)
	}
	_ = f.Close()
	err = onThread(func() error {
		if err := enter(); err != nil {
			return fmt.Errorf("enter the namespace: %w", err)
		}
		return unix.Mount("/proc/thread-self/ns/net", path, "", unix.MS_BIND, "")
	})
	if err != nil {
		return nil, fmt.Errorf("create network namespace %s: %w", path, err)
	}
	return openNamespace(path)
}

// temporaryNamespace creates an anonymous namespace that is destroyed when closed.
func temporaryNamespace() (n *namespace, err error) {
	err = onThread(func() error {
		if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
			return fmt.Errorf("unshare network: %w", err)
		}
		n, err = openNamespace("/proc/thread-self/ns/net")
		return err
	})
	return n, err
}

// makeSharedMount propagates mounts under dir to other mount namespaces, as ip-netns(8) does.
func makeSharedMount(dir string) error {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	err := unix.Mount("", dir, "none", unix.MS_SHARED|unix.MS_REC, "")
	if !errors.Is(err, unix.EINVAL) {
		return err
	}
	if err := unix.Mount(dir, dir, "none", unix.MS_BIND|unix.MS_REC, ""); err != nil {
		return fmt.Errorf("create bind mount: %w", err)
	}
	if err := unix.Mount("", dir, "none", unix.MS_SHARED|unix.MS_REC, ""); err != nil {
		return fmt.Errorf("make mount shared: %w", err)
	}
	return nil
}

// removeNamespace unmounts and deletes path. The namespace is destroyed with its last reference.
func removeNamespace(path string) error {
	for {
		err := unix.Unmount(path, unix.MNT_DETACH)
		if errors.Is(err, unix.EINVAL) || errors.Is(err, unix.ENOENT) {
			break
		}
		if err != nil {
			return fmt.Errorf("unmount %s: %w", path, err)
		}
	}
	if err := os.Remove(path); err != nil && !os.IsNotExist(err) {
		return fmt.Errorf("delete mount point of network namespace: %w", err)
	}
	return nil
}

// do runs f inside the namespace. Sockets opened by f belong to it; goroutines started by f do not.
func (n *namespace) do(f func() error) error {
	if n.isSelf {
		return f()
	}
	return onThread(func() error {
		if err := unix.Setns(n.fd, unix.CLONE_NEWNET); err != nil {
			return fmt.Errorf("enter network namespace: %w", err)
		}
		return f()
	})
}

// dial connects from inside the namespace. The address must be numeric.
func (n *namespace) dial(ctx context.Context, protocol, address string) (conn net.Conn, err error) {
	err = n.do(func() error {
		conn, err = (&net.Dialer{}).DialContext(ctx, protocol, address)
		return err
	})
	return conn, err
}

// onThread runs f on a locked thread and then restores the thread's network namespace. If that
// fails, the thread is discarded.
func onThread(f func() error) error {
	done := make(chan error, 1)
	go func() {
		runtime.LockOSThread()
		original, err := unix.Open("/proc/thread-self/ns/net", unix.O_RDONLY|unix.O_CLOEXEC, 0)
		if err != nil {
			done <- fmt.Errorf("open the thread's network namespace: %w", err)
			return
		}
		defer func() { _ = unix.Close(original) }()
		err = f()
		if unix.Setns(original, unix.CLONE_NEWNET) == nil {
			runtime.UnlockOSThread()
		}
		done <- err
	}()
	return <-done
}
