// Package fspath handles the paths that users supply. It interprets them as the operating system
// does, which path/filepath does not if they contain symbolic links or pattern characters.
package fspath

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
)

// Abs returns a clean, absolute path for the same file. Unlike [filepath.Abs], it treats "link/.."
// as the parent of the link's target. Other symbolic links in path are kept, so the result follows
// a link that is changed later. The file need not exist.
func Abs(path string) (string, error) {
	if runtime.GOOS == "windows" {
		return filepath.Abs(path) //nolint:forbidigo // Windows itself removes ".." lexically
	}
	abs := "/"
	if !filepath.IsAbs(path) {
		var err error
		if abs, err = syscall.Getwd(); err != nil { // os.Getwd may return $PWD, which can contain links.
			return "", fmt.Errorf("get the working directory: %w", err)
		}
	}
	for name := range strings.SplitSeq(path, "/") {
		if name == ".." {
			var err error
			if abs, err = resolve(abs); err != nil {
				return "", err
			}
		}
		abs = filepath.Join(abs, name)
	}
	return abs, nil
}

// Real is like [Abs] but resolves every symbolic link, so all spellings of a path give the same
// result. A link to a missing file is an error: it often means that a volume is not mounted.
func Real(path string) (string, error) {
	abs, err := Abs(path)
	if err != nil {
		return "", err
	}
	return resolve(abs)
}

// resolve resolves the links in the part of a clean, absolute path that exists.
func resolve(path string) (string, error) {
	resolved, err := filepath.EvalSymlinks(path)
	if !errors.Is(err, fs.ErrNotExist) || path == filepath.Dir(path) {
		return resolved, err
	}
	if target, err := os.Readlink(path); err == nil {
		return "", fmt.Errorf("%s is a symbolic link to %s, which does not exist", path, target)
	}
	parent, err := resolve(filepath.Dir(path))
	if err != nil {
		return "", err
	}
	return filepath.Join(parent, filepath.Base(path)), nil
}

// maxLinks is the longest chain of symbolic links that Linux follows.
const maxLinks = 40

// Target returns the path of the file that a write to path would change or create, without symbolic
// links. Renaming a file to it preserves the links. Target fails if the directory does not exist,
// or if path is not a regular file.
func Target(path string) (string, error) {
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() {
		return "", fmt.Errorf("%s is not a regular file", path)
	}
	for range maxLinks {
		dir, name := filepath.Split(path)
		dir, err := filepath.EvalSymlinks(cmp.Or(dir, "."))
		if err != nil {
			return "", err
		}
		path = filepath.Join(dir, name)
		info, err := os.Lstat(path)
		if errors.Is(err, fs.ErrNotExist) {
			return path, nil
		}
		if err != nil {
			return "", err
		}
		if info.Mode()&fs.ModeSymlink == 0 {
			return path, nil
		}
		if !mayFollow(dir, info) {
			return "", fmt.Errorf("%s is another user's symbolic link in a shared directory: %w", path, fs.ErrPermission)
		}
		if path, err = os.Readlink(path); err != nil {
			return "", err
		}
		if !filepath.IsAbs(path) {
			path = dir + string(filepath.Separator) + path // Join would remove "link/..".
		}
	}
	return "", fmt.Errorf("%s: %w", path, syscall.ELOOP)
}

// Glob returns the paths under dir that match pattern. No character in dir is special.
func Glob(dir, pattern string) ([]string, error) {
	paths, err := fs.Glob(os.DirFS(dir), pattern)
	for i, name := range paths {
		paths[i] = filepath.Join(dir, name)
	}
	return paths, err
}

// Quote returns path as one word of a shell command, for hints that users copy.
func Quote(path string) string {
	const plain = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789/._-"
	if path != "" && strings.Trim(path, plain) == "" {
		return path
	}
	return "'" + strings.ReplaceAll(path, "'", `'\''`) + "'"
}

// MaxSocket is the maximum length of a Unix socket address on Linux.
const MaxSocket = 107

// Socket calls f with an address for the Unix socket at path, which may exceed [MaxSocket]. The
// address is valid only during the call.
func Socket[T any](path string, f func(address string) (T, error)) (result T, err error) {
	if len(path) <= MaxSocket {
		return f(path)
	}
	dir, err := os.Open(filepath.Dir(path))
	if err != nil {
		return result, err
	}
	defer func() { _ = dir.Close() }()
	return f(fmt.Sprintf("/proc/self/fd/%d/%s", dir.Fd(), filepath.Base(path)))
}

// Dial connects to the Unix socket at path, which may exceed [MaxSocket].
func Dial(ctx context.Context, path string) (net.Conn, error) {
	return Socket(path, func(address string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", address)
	})
}

// Listen creates a Unix socket at path, which may exceed [MaxSocket]. Closing the listener does not
// remove the socket.
func Listen(ctx context.Context, path string) (net.Listener, error) {
	return Socket(path, func(address string) (net.Listener, error) {
		l, err := new(net.ListenConfig).Listen(ctx, "unix", address)
		if err == nil {
			l.(*net.UnixListener).SetUnlinkOnClose(false)
		}
		return l, err
	})
}
