package demo

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"

	"freehold.dev/freehold/internal/kernel/fspath"
)

// childAttributes shields the child from terminal signals, so that the demo decides when it stops. The
// child still gets SIGTERM if this process is killed.
func childAttributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGTERM}
}

// processesIn returns the freehold and tofu processes whose working directory or command line
// refers to dir.
func processesIn(dir string) []int {
	dir, err := filepath.EvalSymlinks(dir)
	if err != nil {
		return nil
	}
	self, err := os.Executable()
	if err != nil {
		return nil
	}
	processes, err := fspath.Glob("/proc", "[0-9]*")
	if err != nil {
		return nil
	}
	var pids []int
	for _, p := range processes {
		pid, err := strconv.Atoi(filepath.Base(p))
		if err != nil || pid == os.Getpid() {
			continue
		}
		exe, err := os.Readlink(filepath.Join(p, "exe"))
		if err != nil {
			continue
		}
		if exe != self && filepath.Base(exe) != "tofu" {
			continue
		}
		cwd, _ := os.Readlink(filepath.Join(p, "cwd"))
		line, _ := os.ReadFile(filepath.Join(p, "cmdline"))
		if cwd == dir || strings.HasPrefix(cwd, dir+"/") || strings.Contains(string(line), dir+"/") {
			pids = append(pids, pid)
		}
	}
	return pids
}
