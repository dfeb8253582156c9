package cgroup

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/containerd/cgroups/v3/cgroup1"
	"github.com/containerd/cgroups/v3/cgroup1/stats"
	"github.com/containerd/cgroups/v3/cgroup2"
	"github.com/opencontainers/runtime-spec/specs-go"
)

const (
	unified         = "unified"
	cpuPeriodMicros = 100_000
	minQuotaMicros  = 1000 // the kernel's minimum
)

// Limits are the resource limits of a Group. Zero values leave the setting unchanged.
type Limits struct {
	CPUMillicores int
	// CPUWeight is the share of CPU time under contention, from 1 to 10000. The default is 100.
	CPUWeight   int
	MemoryBytes int64
	// OOMKillAll makes the OOM killer kill the whole group. It requires cgroup v2.
	OOMKillAll bool
}

// Stats is the resource usage of a Group.
type Stats struct {
	CPU time.Duration
	// MemoryBytes is the working set: total usage minus the inactive page cache.
	MemoryBytes int64
	OOMKilled   bool
}

// Group refers to a cgroup. On a host without usable cgroups, its methods do nothing.
type Group struct {
	// dirs maps each v1 controller, or the single key unified, to a directory.
	dirs         map[string]string
	ignoreLimits bool
}

type groupJSON struct {
	Dirs         map[string]string `json:"dirs,omitempty"`
	IgnoreLimits bool              `json:"ignore_limits,omitempty"`
}

// MarshalJSON encodes the reference for another process, which may be in a different cgroup.
func (g Group) MarshalJSON() ([]byte, error) { return json.Marshal(groupJSON{g.dirs, g.ignoreLimits}) }

// UnmarshalJSON implements [json.Unmarshaler].
func (g *Group) UnmarshalJSON(data []byte) error {
	var j groupJSON
	err := json.Unmarshal(data, &j)
	g.dirs, g.ignoreLimits = j.Dirs, j.IgnoreLimits
	return err
}

func (g Group) isV2() bool { return g.dirs[unified] != "" }

func (g Group) managerV2() (*cgroup2.Manager, error) {
	return cgroup2.Load("/", cgroup2.WithMountpoint(g.dirs[unified]))
}

// pathV1 returns the group's directory relative to "/<controller>", because package cgroup1
// assumes that every mount point is named after its controller.
func (g Group) pathV1(controller string) string { return ".." + g.dirs[controller] }

func (g Group) writeV2(file, value string) error {
	f, err := os.OpenFile(filepath.Join(g.dirs[unified], file), os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = f.WriteString(value)
	return errors.Join(err, f.Close())
}

func (g Group) enableControllers() error { return g.writeV2("cgroup.subtree_control", "+cpu +memory") }

// Create creates the cgroup if necessary and sets its limits.
func (g Group) Create(l Limits) error {
	for _, dir := range g.dirs {
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return fmt.Errorf("create cgroup: %w", err)
		}
	}
	switch {
	case g.ignoreLimits:
		return nil
	case g.isV2():
		return g.limitV2(l)
	}
	r := l.resources()
	return errors.Join(
		cgroup1.NewCpu("/").Create(g.pathV1("cpu"), r),
		cgroup1.NewMemory("/").Create(g.pathV1("memory"), r))
}

func (l Limits) resources() *specs.LinuxResources {
	r := &specs.LinuxResources{CPU: &specs.LinuxCPU{}}
	if l.CPUMillicores > 0 {
		r.CPU.Period = new(uint64(cpuPeriodMicros))
		r.CPU.Quota = new(max(int64(l.CPUMillicores)*cpuPeriodMicros/1000, minQuotaMicros))
	}
	if l.CPUWeight > 0 {
		const defaultShares, defaultWeight = 1024, 100
		r.CPU.Shares = new(uint64(l.CPUWeight) * defaultShares / defaultWeight)
	}
	if l.MemoryBytes > 0 {
		r.Memory = &specs.LinuxMemory{Limit: &l.MemoryBytes}
	}
	return r
}

func (g Group) limitV2(l Limits) error {
	m, err := g.managerV2()
	if err != nil {
		return fmt.Errorf("load cgroup: %w", err)
	}
	r := cgroup2.ToResources(l.resources())
	if l.CPUWeight > 0 {
		r.CPU.Weight = new(uint64(l.CPUWeight)) // the conversion from shares is not proportional
	}
	if err := m.Update(r); err != nil || !l.OOMKillAll {
		return err
	}
	return g.writeV2("memory.oom.group", "1")
}

// ProcsFiles returns the files to which a process writes its PID to join the group.
func (g Group) ProcsFiles() []string { return g.files("cgroup.procs") }

// ExecFiles returns the files to which a thread writes "0", so that the programs that it then starts or executes
// run in the group. The other threads of its process may stay behind: moving a whole process waits for an RCU grace
// period, often over 10 ms, which only cgroup v1 can avoid.
func (g Group) ExecFiles() []string {
	if g.isV2() {
		return g.ProcsFiles()
	}
	return g.files("tasks")
}

func (g Group) files(name string) []string {
	var files []string
	for _, dir := range g.dirs {
		files = append(files, filepath.Join(dir, name))
	}
	slices.Sort(files)
	return slices.Compact(files)
}

// PIDs returns the processes in the group, or nil if it does not exist.
func (g Group) PIDs() []int {
	var pids []int
	for _, file := range g.ProcsFiles() {
		procs, _ := os.ReadFile(file)
		for field := range strings.FieldsSeq(string(procs)) {
			if pid, err := strconv.Atoi(field); err == nil {
				pids = append(pids, pid)
			}
		}
	}
	slices.Sort(pids)
	return slices.Compact(pids)
}

// Stats returns the group's resource usage. Values that cannot be read are zero.
func (g Group) Stats() Stats {
	if g.isV2() {
		m, err := g.managerV2()
		if err != nil {
			return Stats{}
		}
		s, _ := m.Stat()
		return Stats{
			CPU:         time.Duration(s.GetCPU().GetUsageUsec()) * time.Microsecond,
			MemoryBytes: max(0, int64(s.GetMemory().GetUsage()-s.GetMemory().GetInactiveFile())),
			OOMKilled:   s.GetMemoryEvents().GetOomKill() > 0,
		}
	}
	s := &stats.Metrics{CPU: &stats.CPUStat{Usage: &stats.CPUUsage{}}}
	_ = cgroup1.NewCpuacct("/").Stat(g.pathV1("cpuacct"), s)
	_ = cgroup1.NewMemory("/", cgroup1.IgnoreModules("memsw", "kmem", "kmem.tcp")).Stat(g.pathV1("memory"), s)
	return Stats{
		CPU:         time.Duration(s.GetCPU().GetUsage().GetTotal()),
		MemoryBytes: max(0, int64(s.GetMemory().GetUsage().GetUsage()-s.GetMemory().GetTotalInactiveFile())),
		OOMKilled:   s.GetMemoryOomControl().GetOomKill() > 0,
	}
}

// Remove deletes the cgroup if it exists. It fails if the cgroup has processes or children.
func (g Group) Remove() error {
	var errs []error
	for _, dir := range g.dirs {
		if err := os.Remove(dir); !errors.Is(err, os.ErrNotExist) {
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}
