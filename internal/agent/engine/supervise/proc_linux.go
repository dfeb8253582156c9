package supervise

import (
	"os"
	"slices"
	"strings"

	"github.com/prometheus/procfs"
)

// userHZ is the number of clock ticks per second in /proc.
const userHZ = 100

// descendants returns the live descendants of root.
func descendants(root int) []int {
	procs, _ := procfs.AllProcs()
	children := map[int][]int{}
	for _, p := range procs {
		if stat, err := p.Stat(); err == nil && isAlive(stat) {
			children[stat.PPID] = append(children[stat.PPID], p.PID)
		}
	}
	all := children[root]
	for i := 0; i < len(all); i++ {
		all = append(all, children[all[i]]...)
	}
	return all
}

// isAlive reports whether a process is neither a zombie (Z) nor dead (X).
func isAlive(stat procfs.ProcStat) bool { return stat.State != "Z" && stat.State != "X" }

// findProcesses returns the other live processes that have one of the tokens in their environment
// or are listed in members.
func findProcesses(tokens []string, members []int) []int {
	hasToken := func(variable string) bool {
		token, ok := strings.CutPrefix(variable, TokenVariable+"=")
		return ok && slices.Contains(tokens, token)
	}
	procs, _ := procfs.AllProcs()
	var found []int
	for _, p := range procs {
		environ, _ := p.Environ()
		belongs := slices.Contains(members, p.PID) || slices.ContainsFunc(environ, hasToken)
		if !belongs || p.PID == os.Getpid() {
			continue
		}
		if stat, err := p.Stat(); err == nil && isAlive(stat) {
			found = append(found, p.PID)
		}
	}
	return found
}

// treeUsage sums the usage of root and its descendants, for hosts without cgroups.
func treeUsage(root int) Usage {
	var u Usage
	for _, pid := range append(descendants(root), root) {
		p, err := procfs.NewProc(pid)
		if err != nil {
			continue
		}
		stat, _ := p.Stat()
		status, _ := p.NewStatus()
		u.CPUSeconds += stat.CPUTime() + float64(stat.CUTime+stat.CSTime)/userHZ
		u.MemoryBytes += int64(status.RssAnon)
	}
	return u
}
