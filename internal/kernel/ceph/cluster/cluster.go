// Package cluster runs a throwaway Ceph cluster as child processes, for the sandbox and for tests. It is not
// meant for data that matters.
//
// The cluster's directory contains:
//
//	ceph.conf   the administrator's configuration and key, for "ceph --conf" and "rbd --conf"
//	DAEMON.pid  the process ID of a running daemon: mon.a, mgr.a, osd.0, osd.1, ...
//	DAEMON.log  its output
//	state/      the daemons' keys and data
package cluster

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/fspath"
)

// The RADOS pool of a cluster, and the user that manages it.
const (
	Pool = "freehold"
	User = "freehold"
)

// ConfigFile is the name of the administrator's ceph.conf in the cluster's directory.
const ConfigFile = "ceph.conf"

// Options configures a cluster. Only Dir is required.
type Options struct {
	// Dir is created if necessary. Only one cluster may use it at a time.
	Dir string
	// Address is where the daemons listen. The default is 127.0.0.1. On a loopback address, the monitor gets
	// a free port. Any other address must be this cluster's alone, and the monitor uses Ceph's default port.
	Address netip.Addr
	// Prefix precedes every command, as in {"ip", "netns", "exec", NAME}. It must not fork.
	Prefix []string
	// OSDs is the number of OSDs. The default is 1. The pool has one replica for each OSD, up to three.
	OSDs int
	// SizeMiB is the capacity of each OSD, which takes space only as it fills. The default is 8 GiB.
	SizeMiB int64
	// Persistent selects BlueStore, whose data survives a restart of an OSD or of the whole cluster.
	// Otherwise the data is in memory, which starts faster, and every [Start] creates a new cluster.
	Persistent bool
	// Machines, if set, replaces Address and OSDs. Each gets a monitor and an OSD, and the first also the manager.
	// Prefix then precedes only the administrator's commands.
	Machines []Machine
}

// Machine is a place where daemons run. Its fields are like those of [Options].
type Machine struct {
	Address netip.Addr
	Prefix  []string
}

// Cluster is a running Ceph cluster. Its methods are safe for concurrent use.
type Cluster struct {
	options Options
	client  ceph.Client
	// startFailed aborts Start when a daemon exits. It has no effect later.
	startFailed context.CancelCauseFunc

	mu        sync.Mutex
	processes map[Daemon]*process
}

// CheckInstalled returns an error that names the packages to install if one of Ceph's programs is missing.
func CheckInstalled() error {
	for _, program := range []string{"ceph", "rbd", "ceph-authtool", "ceph-mon", "ceph-mgr", "ceph-osd"} {
		if _, err := exec.LookPath(program); err != nil {
			return fmt.Errorf("%s is not installed; install the packages ceph-common, ceph-mon, ceph-mgr and ceph-osd", program)
		}
	}
	return nil
}

const startTimeout = 3 * time.Minute

// Start starts a cluster, and returns once its pool serves requests. Capacity is reported a few seconds later.
// A persistent cluster that exists in o.Dir is resumed, and must get the same options again.
// The daemons run until [Cluster.Stop] is called or this process dies; ctx bounds only the start.
func Start(ctx context.Context, o Options) (*Cluster, error) {
	if err := CheckInstalled(); err != nil {
		return nil, err
	}
	dir, err := fspath.Abs(o.Dir)
	if err != nil {
		return nil, fmt.Errorf("locate the directory of the Ceph cluster: %w", err)
	}
	o.Dir = dir
	if len(o.Machines) == 0 {
		o.Machines = []Machine{{Address: cmp.Or(o.Address, netip.AddrFrom4([4]byte{127, 0, 0, 1})), Prefix: o.Prefix}}
		o.OSDs = cmp.Or(o.OSDs, 1)
	} else {
		o.OSDs = len(o.Machines)
	}
	o.SizeMiB = cmp.Or(o.SizeMiB, 8<<10)

	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	c := &Cluster{options: o, startFailed: fail, processes: map[Daemon]*process{}}
	if err := c.start(ctx); err != nil {
		c.Stop()
		return nil, fmt.Errorf("start a Ceph cluster in %s: %w", dir, err)
	}
	return c, nil
}

func (c *Cluster) start(ctx context.Context) error {
	monitors, err := os.ReadFile(c.path(createdFile))
	switch {
	case errors.Is(err, fs.ErrNotExist):
		err = c.create(ctx)
	case err == nil:
		c.client.Monitors = strings.Fields(string(monitors))
		err = c.Restart()
	default:
		err = fmt.Errorf("read the addresses of the monitors: %w", err)
	}
	if err != nil {
		return err
	}
	// This is idempotent, and waits until the pool accepts writes.
	if _, err := c.RBD(ctx, "pool", "init", Pool); err != nil {
		return err
	}
	key, err := c.Ceph(ctx, "auth", "get-key", "client."+User)
	if err != nil {
		return err
	}
	c.client.Pool = Pool
	c.client.User = User
	c.client.Key = key
	return nil
}

// Client returns the credentials of [User], which has the capabilities that a Freehold server needs.
func (c *Cluster) Client() ceph.Client {
	client := c.client
	client.Monitors = slices.Clone(client.Monitors)
	return client
}

// Ceph runs the ceph command as the administrator, and returns its standard output without surrounding space.
// Only ctx bounds it, and it waits while the cluster is down.
func (c *Cluster) Ceph(ctx context.Context, args ...string) (string, error) {
	return c.run(ctx, "ceph", args...)
}

// RBD is like [Cluster.Ceph] for the rbd command, whose default pool is [Pool].
func (c *Cluster) RBD(ctx context.Context, args ...string) (string, error) {
	return c.run(ctx, "rbd", args...)
}

func (c *Cluster) run(ctx context.Context, program string, args ...string) (string, error) {
	cmd := c.command(ctx, c.options.Prefix, program, args...)
	var stdout, stderr bytes.Buffer
	cmd.Stdout = &stdout
	cmd.Stderr = &stderr
	p, err := spawn(cmd, func(error) {})
	if err == nil {
		err = p.wait()
	}
	if err != nil {
		return "", fmt.Errorf("%s %s: %w: %s", program, strings.Join(args, " "), cmp.Or(context.Cause(ctx), err), bytes.TrimSpace(stderr.Bytes()))
	}
	return strings.TrimSpace(stdout.String()), nil
}

// command returns a command that ignores the machine's Ceph configuration. It runs in the cluster's directory,
// so that no path needs quoting in ceph.conf.
func (c *Cluster) command(ctx context.Context, prefix []string, program string, args ...string) *exec.Cmd {
	line := slices.Concat(prefix, []string{program}, args)
	cmd := exec.CommandContext(ctx, line[0], line[1:]...)
	cmd.Dir = c.options.Dir
	cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "LC_ALL=C", "CEPH_CONF=" + ConfigFile}
	return cmd
}

func (c *Cluster) path(name string) string { return filepath.Join(c.options.Dir, name) }
