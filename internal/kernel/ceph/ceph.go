// Package ceph uses a Ceph cluster through the rbd, rados and ceph commands, which avoids cgo.
//
// Those commands wait indefinitely for a cluster that is down, so each is killed after [Timeout], unless a method
// says that only its context bounds it. A command that has been killed may still take effect.
package ceph

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// The methods of [Client] wrap these errors where they apply.
var (
	ErrNotInstalled = errors.New("Ceph's commands are not installed; install the package ceph-common") //nolint:staticcheck // a proper noun
	ErrUnavailable  = errors.New("the Ceph cluster does not respond")
	ErrDenied       = errors.New("the Ceph cluster denies access")
	ErrBlocked      = errors.New("the Ceph cluster has blocked this machine")
	ErrFull         = errors.New("the Ceph pool is full")
	ErrNotFound     = errors.New("not found in the Ceph cluster")
	ErrExists       = errors.New("already exists in the Ceph cluster")
	// ErrBusy means that an image has a client, a snapshot or a clone that prevents the operation.
	ErrBusy = errors.New("in use in the Ceph cluster")
)

// Timeout bounds a command whose duration does not depend on the size of an image.
const Timeout = 10 * time.Second

// Client holds what is needed to use one pool as one user. Validate its fields with the functions of this
// package, because they become part of command lines and configuration files.
type Client struct {
	// Monitors have the form IP:PORT, and use the v2 protocol.
	Monitors []string
	Pool     string
	// User lacks the prefix "client.".
	User, Key string
}

var (
	namePattern = regexp.MustCompile(`^[A-Za-z0-9_][A-Za-z0-9_.-]{0,199}$`)
	keyPattern  = regexp.MustCompile(`^[A-Za-z0-9+/]{38,120}={0,2}$`)
)

// ValidName reports whether name is safe to use for a pool, a namespace or a user.
func ValidName(name string) bool { return namePattern.MatchString(name) }

// ValidKey reports whether key has the form of a CephX key.
func ValidKey(key string) bool { return keyPattern.MatchString(key) }

// ValidMonitor reports whether address has the form IP:PORT.
func ValidMonitor(address string) bool {
	parsed, err := netip.ParseAddrPort(address)
	return err == nil && parsed.Port() != 0 && parsed.Addr().Zone() == ""
}

// settings returns the client's options as key=value. They replace the machine's Ceph configuration.
func (c Client) settings() []string {
	return []string{
		"mon_host=v2:" + strings.Join(c.Monitors, ",v2:"), "key=" + c.Key,
		"keyring=/dev/null", "log_file=/dev/null", "rbd_default_clone_format=2",
	}
}

// Config returns a ceph.conf for other programs, with additional settings of the form key=value. It contains the key.
func (c Client) Config(settings ...string) []byte {
	return []byte("[global]\n" + strings.Join(append(c.settings(), settings...), "\n") + "\n")
}

// rbd runs the rbd command within [Timeout]. Unless result is nil, it decodes the output into result,
// even after a failure.
func (c Client) rbd(ctx context.Context, result any, args ...string) error {
	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()
	return c.run(ctx, "rbd", result, args...)
}

// ceph is like rbd, for the ceph command.
func (c Client) ceph(ctx context.Context, result any, args ...string) error {
	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()
	return c.run(ctx, "ceph", result, args...)
}

// run is like rbd, but runs any of Ceph's commands, and only ctx bounds it.
func (c Client) run(ctx context.Context, program string, result any, args ...string) error {
	if result == nil {
		_, err := c.output(ctx, program, nil, args...)
		return err
	}
	stdout, err := c.output(ctx, program, nil, append(args, "--format", "json")...)
	decodeErr := json.Unmarshal(stdout, result) // even a command that fails may print a result
	if err == nil && decodeErr != nil {
		return fmt.Errorf("decode the output of %s %s: %w", program, args[0], decodeErr)
	}
	return err
}

// output runs a command, and returns its standard output even after a failure. stdin may be nil.
func (c Client) output(ctx context.Context, program string, stdin io.Reader, args ...string) ([]byte, error) {
	cmd := exec.CommandContext(ctx, program, append(args, "--conf", os.DevNull, "--id", c.User)...)
	// Unlike the command line, the environment is hidden from other users.
	cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "LC_ALL=C", "CEPH_ARGS=--" + strings.Join(c.settings(), " --")}
	var stdout, stderr bytes.Buffer
	cmd.Stdin = stdin
	cmd.Stdout = &stdout
	cmd.Stderr = &stderr
	if err := runChild(cmd); err != nil {
		return stdout.Bytes(), fmt.Errorf("%s %s: %w", program, args[0], classify(ctx, program, err, stderr.String()))
	}
	return stdout.Bytes(), nil
}

// errnoOf returns the cause of a command's failure. rbd and ceph exit with an errno value of Linux. rados always exits
// with 1, and prints the value in parentheses.
func errnoOf(program string, exitCode int, stderr string) syscall.Errno {
	printed := printedErrno.FindAllStringSubmatch(stderr, -1)
	if program == "rados" && printed != nil {
		exitCode, _ = strconv.Atoi(printed[len(printed)-1][1]) // the pattern admits only small numbers
	}
	return syscall.Errno(exitCode)
}

var printedErrno = regexp.MustCompile(`: \(([0-9]{1,3})\) `)

// linuxShutdown is ESHUTDOWN, which Ceph uses for a blocked client.
const linuxShutdown = 108

// classify explains the failure of a command.
func classify(ctx context.Context, program string, err error, stderr string) error {
	exit, exited := errors.AsType[*exec.ExitError](err)
	switch {
	case errors.Is(ctx.Err(), context.DeadlineExceeded):
		return ErrUnavailable
	case ctx.Err() != nil:
		return ctx.Err()
	case errors.Is(err, exec.ErrNotFound):
		return ErrNotInstalled
	case !exited:
		return err
	}
	switch errnoOf(program, exit.ExitCode(), stderr) {
	case linuxShutdown:
		return ErrBlocked
	case syscall.EACCES:
		return ErrDenied
	case syscall.ENOENT:
		return ErrNotFound
	case syscall.EEXIST:
		return ErrExists
	case syscall.EBUSY, syscall.ENOTEMPTY:
		return ErrBusy
	case syscall.ENOSPC, syscall.EDQUOT:
		return ErrFull
	case syscall.ETIMEDOUT:
		return ErrUnavailable
	}
	lines := strings.Split(strings.TrimSpace(stderr), "\n")
	return fmt.Errorf("%w: %.300s", err, lines[len(lines)-1])
}

// SourceAddress returns the address that this machine's routes choose for a monitor, or the zero value. It sends nothing.
func SourceAddress(monitor string) netip.Addr {
	remote, err := netip.ParseAddrPort(monitor)
	if err != nil {
		return netip.Addr{}
	}
	conn, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(remote))
	if err != nil {
		return netip.Addr{}
	}
	defer conn.Close()
	return conn.LocalAddr().(*net.UDPAddr).AddrPort().Addr().Unmap()
}
