// Package cgroup limits and measures the CPU and memory use of child processes. It hides the
// differences between cgroup v1 and v2, and creates cgroups below the caller's own so that it
// works in containers and delegated systemd units.
package cgroup

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/containerd/cgroups/v3"
)

// ErrUnavailable means that this process cannot enforce CPU and memory limits.
var ErrUnavailable = errors.New("cgroup cpu and memory controllers are not available")

// Root is the parent of a set of cgroups.
type Root struct {
	parent, self Group
	err          error
}

// Open prepares the caller's cgroup to hold child cgroups. A v2 cgroup cannot both contain processes
// and enable controllers for its children, so Open may move the caller into a child named leaf.
//
// Open always returns a usable Root. If LimitsError is not nil, its groups ignore limits but still
// track processes where possible.
func Open(leaf string) *Root {
	mountinfo, mountErr := os.ReadFile("/proc/self/mountinfo")
	membership, err := os.ReadFile("/proc/self/cgroup")
	if err := errors.Join(mountErr, err); err != nil {
		return &Root{err: err}
	}
	return open(string(mountinfo), string(membership), leaf)
}

func open(mountinfo, membership, leaf string) *Root {
	dirs := locate(mountinfo, membership)
	r := &Root{parent: Group{dirs: dirs}, self: Group{dirs: maps.Clone(dirs)}}
	if dir := dirs[unified]; filepath.Base(dir) == leaf && checkWritable(filepath.Dir(dir)) == nil {
		dirs[unified] = filepath.Dir(dir) // an earlier Open moved the caller
	}
	var denied error
	for controller, dir := range dirs {
		if err := checkWritable(dir); err != nil {
			denied = err
			delete(dirs, controller)
		}
	}
	switch {
	case dirs[unified] != "":
		r.err = r.enableControllers(leaf)
	case dirs["cpu"] != "" && dirs["memory"] != "":
		// The controllers of cgroup v1 need no enabling.
	case denied != nil:
		r.err = denied
	default:
		r.err = errors.New("not mounted")
	}
	return r
}

// locate returns the directories of the caller's cgroup.
// Unlike cgroup1.NestedPath, it handles containers in which the caller is at the root of the mount.
func locate(mountinfo, membership string) map[string]string {
	own, ownUnified, err := cgroups.ParseCgroupFromReaderUnified(strings.NewReader(membership))
	if err != nil {
		return nil
	}
	own[unified] = ownUnified
	dirs := map[string]string{}
	for line := range strings.Lines(mountinfo) {
		before, after, _ := strings.Cut(line, " - ")
		mount, super := strings.Fields(before), strings.Fields(after)
		if len(mount) < 5 || len(super) < 3 {
			continue
		}
		root := mount[3]
		mountPoint := mount[4]
		fsType := super[0]
		options := strings.Split(super[2], ",")
		for _, controller := range []string{unified, "cpu", "cpuacct", "memory"} {
			mountedV2 := fsType == "cgroup2" && controller == unified
			mountedV1 := fsType == "cgroup" && slices.Contains(options, controller)
			mounted := mountedV2 || mountedV1
			if !mounted || own[controller] == "" || dirs[controller] != "" {
				continue
			}
			rel, err := filepath.Rel(root, own[controller])
			if err != nil || !filepath.IsLocal(rel) {
				rel = "." // the mount hides our ancestors
			}
			dirs[controller] = filepath.Join(mountPoint, rel)
		}
	}
	if dirs[unified] != "" && dirs["cpu"] == "" && dirs["memory"] == "" {
		return map[string]string{unified: dirs[unified]}
	}
	delete(dirs, unified) // a controller bound to v1 is not available in v2
	return dirs
}

func checkWritable(dir string) error {
	probe, err := os.MkdirTemp(dir, "freehold-probe-")
	if err != nil {
		return err
	}
	return os.Remove(probe)
}

// enableControllers enables the v2 controllers for the children of r. The kernel refuses with EBUSY
// while r contains processes. If the caller is the only one, it moves into the child leaf and retries.
func (r *Root) enableControllers(leaf string) error {
	err := r.parent.enableControllers()
	if !errors.Is(err, syscall.EBUSY) || !slices.Equal(r.parent.PIDs(), []int{os.Getpid()}) {
		return err
	}
	self := r.Group(leaf)
	if err := self.Create(Limits{}); err != nil {
		return err
	}
	if err := self.writeV2("cgroup.procs", "0"); err != nil { // PID 0 means the calling process
		return err
	}
	r.self = self
	return r.parent.enableControllers()
}

// LimitsError returns nil if limits are enforced, and otherwise an error that wraps ErrUnavailable.
func (r *Root) LimitsError() error {
	if r.err == nil {
		return nil
	}
	return fmt.Errorf("%w: %w; run in a dedicated, writable cgroup (systemd: Delegate=yes)", ErrUnavailable, r.err)
}

// Version returns the cgroup version, "1" or "2".
func (r *Root) Version() string {
	if r.parent.isV2() {
		return "2"
	}
	return "1"
}

// Self returns the cgroup of the calling process.
func (r *Root) Self() Group { return r.self }

// Group returns the named child, which need not exist.
func (r *Root) Group(name string) Group {
	g := Group{dirs: map[string]string{}, ignoreLimits: r.err != nil}
	for controller, dir := range r.parent.dirs {
		g.dirs[controller] = filepath.Join(dir, name)
	}
	return g
}

// Subtree creates the named child and returns it as a Root. Errors wrap ErrUnavailable.
func (r *Root) Subtree(name string, limits Limits) (*Root, error) {
	if err := r.LimitsError(); err != nil {
		return nil, err
	}
	g := r.Group(name)
	err := g.Create(limits)
	if err == nil && g.isV2() {
		err = g.enableControllers()
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrUnavailable, err)
	}
	return &Root{parent: g, self: r.self}, nil
}

// Close removes a Root created by Subtree. It fails while the Root has children.
func (r *Root) Close() error { return r.parent.Remove() }
