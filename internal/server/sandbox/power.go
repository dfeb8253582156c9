package sandbox

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/server"
)

// OffSuffix follows a host's name in the name of a file in the directory "hosts". While that file exists, the sandbox
// does not start the host's metald.
const OffSuffix = ".off"

// PowerOff cuts the power of a host of the sandbox that runs in data. The host's processes and the state of its network
// are lost, and it sends no last packet. It stays off until [PowerOn], even if the sandbox restarts.
func PowerOff(ctx context.Context, data server.DataDir, name string) error {
	l, host, err := findHost(data, name)
	if err != nil {
		return err
	}
	if err := os.WriteFile(l.offFile(host), nil, 0o600); err != nil {
		return fmt.Errorf("mark host %s as powered off: %w", name, err)
	}
	if _, err := net.InterfaceByName(l.port(host)); err == nil {
		if _, err := ip(ctx, "link delete "+l.port(host)); err != nil {
			return fmt.Errorf("disconnect host %s: %w", name, err)
		}
	}
	// The host's own namespace is first, so that metald cannot start a guest again.
	if _, err := os.Stat(filepath.Join(netnsDir, l.namespace(host))); err == nil {
		if err := deleteNamespace(ctx, l.namespace(host), syscall.SIGKILL); err != nil {
			return fmt.Errorf("kill the processes of host %s: %w", name, err)
		}
	}
	guests, err := fspath.Glob(netnsDir, "fh-"+l.prefix(host)+"*")
	for _, path := range guests {
		err = errors.Join(err, deleteNamespace(ctx, filepath.Base(path), syscall.SIGKILL))
	}
	if err != nil {
		return fmt.Errorf("kill the guests of host %s: %w", name, err)
	}
	return nil
}

// PowerOn undoes [PowerOff]. The sandbox then starts the host's metald, and joins the host again if it was removed.
func PowerOn(ctx context.Context, data server.DataDir, name string) error {
	l, host, err := findHost(data, name)
	if err != nil || !l.isOff(host) {
		return err
	}
	if err := l.connect(ctx, host); err != nil {
		return fmt.Errorf("connect host %s: %w", name, err)
	}
	if err := os.Remove(l.offFile(host)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("mark host %s as powered on: %w", name, err)
	}
	return nil
}

// findHost returns the LAN of the sandbox that runs in data, and the number of one of its hosts.
func findHost(data server.DataDir, name string) (*lan, int, error) {
	if os.Geteuid() != 0 {
		return nil, 0, errors.New("switching the power of a host requires root")
	}
	l := &lan{dir: data.Join(hostsDir)}
	id, err := os.ReadFile(filepath.Join(l.dir, "id"))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, 0, fmt.Errorf("read the ID of the sandbox: %w", err)
	}
	l.id = string(id)
	if _, err := net.InterfaceByName(l.bridge()); err != nil {
		return nil, 0, fmt.Errorf("no sandbox with hosts is running in %s; set --data to the directory of one", data)
	}
	for host := 1; host <= maxHosts; host++ {
		if _, err := os.Stat(l.joinedFile(host)); err == nil && hostName(host) == name {
			return l, host, nil
		}
	}
	return nil, 0, fmt.Errorf(`the sandbox has no host %q; see "freehold get hosts"`, name)
}

func (l *lan) offFile(host int) string { return filepath.Join(l.dir, hostName(host)+OffSuffix) }

// joinedFile exists once a host has joined a server.
func (l *lan) joinedFile(host int) string { return filepath.Join(l.dir, hostName(host)+".joined") }

func (l *lan) isOff(host int) bool {
	_, err := os.Stat(l.offFile(host))
	return err == nil
}

// awaitPower waits until a host is powered on. It returns false if ctx is canceled.
func (l *lan) awaitPower(ctx context.Context, host int) bool {
	for l.isOff(host) && ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case <-time.After(100 * time.Millisecond):
		}
	}
	return ctx.Err() == nil
}
