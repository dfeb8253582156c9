// Command child is the linter's child process in tests. Its first argument selects the real linter
// or a way to misbehave after it is confined.
package main

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
	"syscall"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine/lint"
	"freehold.dev/freehold/internal/kernel/confine"
)

var kept [][]byte

func main() {
	mode := os.Args[1]
	if mode == "lint" {
		os.Exit(lint.Main(os.Args[2:]))
	}
	var job struct{ Limits lint.Limits }
	if json.Unmarshal([]byte(os.Args[2]), &job) != nil || confine.Self(job.Limits) != nil {
		os.Exit(1)
	}
	content, _ := io.ReadAll(os.Stdin)
	switch mode {
	case "grow":
		for range 2 * job.Limits.MemoryMiB {
			kept = append(kept, make([]byte, 1<<20))
		}
	case "allocate": // a single allocation, which fails only if it is refused up front
		kept = append(kept, make([]byte, 200<<20))
	case "spin":
		for {
		}
	case "block":
		for {
			_ = syscall.Nanosleep(&syscall.Timespec{Sec: 3600}, nil)
		}
	case "flood":
		fmt.Print(strings.Repeat(" ", 2<<20))
	case "panic":
		panic("boom")
	case "kill":
		_ = syscall.Kill(os.Getpid(), syscall.SIGKILL)
	case "escape": // content is a descriptor that the parent left open
		var found []hubv1.Lint
		report := func(what string, ok bool) {
			if ok {
				found = append(found, hubv1.Lint{Message: what})
			}
		}
		report("environment", len(os.Environ()) > 0)
		_, err := os.Open("/dev/null")
		report("file", err == nil)
		_, err = syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM, 0)
		report("socket", err == nil)
		fd, _ := strconv.Atoi(string(content))
		report("descriptor", syscall.Fstat(fd, &syscall.Stat_t{}) == nil)
		_ = json.NewEncoder(os.Stdout).Encode(found)
		return
	}
	fmt.Print("[]")
}
