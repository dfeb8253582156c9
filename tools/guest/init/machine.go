package main

import (
	"context"
	"fmt"
	"os"
	"strings"

	"golang.org/x/sys/unix"
)

func fileSystemBytes(path string) uint64 {
	var stat unix.Statfs_t
	if err := unix.Statfs(path, &stat); err != nil {
		return 0
	}
	return stat.Blocks * uint64(stat.Bsize)
}

func onlineCPUs() int {
	info, _ := os.ReadFile("/proc/cpuinfo")
	return strings.Count("\n"+string(info), "\nprocessor")
}

func memoryKiB() int64 {
	var total int64
	info, _ := os.ReadFile("/proc/meminfo")
	_, _ = fmt.Sscanf(string(info), "MemTotal: %d kB", &total)
	return total
}

// dhcp runs a DHCP client on link until ctx is done.
func (g *guest) dhcp(ctx context.Context, link string) {
	g.processes.supervise(ctx, "/bin/busybox", "udhcpc", "-f", "-i", link, "-s", "/etc/udhcpc.script", "-t", "10", "-T", "1", "-A", "2", "-O", "staticroutes")
}
