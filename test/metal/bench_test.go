//go:build integration

package metal

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qmp"
	"freehold.dev/freehold/internal/testkit/wait"
)

// BenchmarkStart compares the time from an accepted request to a running guest with starting QEMU
// directly. The image is cached and one paused VM already exists. QEMU sends its greeting before
// the machine is ready, so the baseline waits for the response to "cont".
func BenchmarkStart(b *testing.B) {
	r := newRegion(b)
	h := r.newHost("--log-level", "info")
	h.create("first", h.spec(""))
	h.waitConverged("first")
	h.setPower("first", metalv1.PowerPaused)
	h.waitConverged("first")
	var accepted, byHand []time.Duration
	for i := range 9 {
		id := fmt.Sprintf("vm-%d", i)
		spec := h.spec("")
		h.create(id, spec)
		start := time.Now()
		// Watch the log, because API requests would compete for CPU. Poll at a fixed interval: the
		// backoff of package wait would skew the measurement.
		poll := time.NewTicker(time.Millisecond)
		for !strings.Contains(h.logs.String(), fmt.Sprintf(`"vm":%q,"from":"created","to":"running"`, id)) {
			select {
			case <-poll.C:
			case <-b.Context().Done():
				b.Fatal("the VM was never logged as running")
			}
		}
		poll.Stop()
		accepted = append(accepted, time.Since(start))
		h.waitConverged(id)
		arguments := h.argumentsOf(id)
		h.setPower(id, metalv1.PowerStopped)
		h.waitConverged(id)
		_, took, kill := h.startByHand(b, arguments, func(string) {})
		kill()
		byHand = append(byHand, took)
		h.must(h.atlas().DeleteVM(b.Context(), id))
		h.waitDeleted(id)
	}
	b.ReportMetric(median(accepted).Seconds()*1000, "ms/accepted-to-running")
	b.ReportMetric(median(byHand).Seconds()*1000, "ms/by-hand")
	b.ReportMetric(median(accepted).Seconds()/median(byHand).Seconds(), "x-by-hand")
	b.ReportMetric(0, "ns/op")
}

// processOf returns the PID of a VM's only process.
func (h *host) processOf(id string) string {
	h.t.Helper()
	for path, pids := range h.processes() {
		if filepath.Base(filepath.Dir(path)) == id && len(pids) == 1 {
			return pids[0]
		}
	}
	h.t.Fatalf("want exactly one QEMU for %s, got %v", id, h.processes())
	return ""
}

// argumentsOf returns the command line of a VM's process.
func (h *host) argumentsOf(id string) []string {
	h.t.Helper()
	line, err := os.ReadFile("/proc/" + h.processOf(id) + "/cmdline")
	if err != nil {
		h.t.Fatal(err)
	}
	return strings.Split(strings.TrimRight(string(line), "\x00"), "\x00")
}

func median(d []time.Duration) time.Duration {
	d = slices.Sorted(slices.Values(d))
	return d[len(d)/2]
}

var (
	socketFD = regexp.MustCompile(`,fd=\d+,`)
	tapFD    = regexp.MustCompile(`tap,id=(\w+),fds=.*`)
)

// startByHand times QEMU with a VM's arguments and disk, but with new sockets and user networking.
func (h *host) startByHand(b *testing.B, arguments []string, events func(string)) (_ *qmp.Client, took time.Duration, kill func()) {
	b.Helper()
	arguments, dir, monitor := slices.Clone(arguments), b.TempDir(), ""
	for i, a := range arguments {
		a = tapFD.ReplaceAllString(a, "user,id=$1")
		if strings.HasPrefix(a, "socket,") && socketFD.MatchString(a) {
			path := filepath.Join(dir, strconv.Itoa(i))
			a = socketFD.ReplaceAllString(a, ",path="+path+",")
			if strings.Contains(a, "qmp") || strings.Contains(a, "monitor") || strings.Contains(a, "mon") {
				monitor = path
			}
		}
		arguments[i] = a
	}
	if monitor == "" {
		b.Fatalf("no monitor in %q", arguments)
	}
	var stderr strings.Builder
	cmd := exec.Command(arguments[0], arguments[1:]...)
	cmd.Stderr = &stderr
	start := time.Now()
	if err := h.in(cmd.Start); err != nil {
		b.Fatal(err)
	}
	kill = func() { _, _ = cmd.Process.Kill(), cmd.Wait() }
	b.Cleanup(kill)
	ctx, cancel := context.WithTimeout(b.Context(), wait.Timeout)
	defer cancel()
	poll := time.NewTicker(time.Millisecond)
	defer poll.Stop()
	for {
		monitor, err := qmp.Dial(ctx, monitor, cmd.Process.Pid, wait.Timeout, events)
		if err == nil {
			b.Cleanup(monitor.Close)
			if !slices.Contains(arguments, "-S") {
				return monitor, time.Since(start), kill
			}
			if err := monitor.Execute(ctx, "cont", nil, nil); err != nil {
				b.Fatal(err)
			}
			return monitor, time.Since(start), kill
		}
		select {
		case <-poll.C:
		case <-ctx.Done():
			b.Fatalf("connect to the QEMU monitor: %v\n%s", err, stderr.String())
		}
	}
}

// BenchmarkIdle measures metald with many converged VMs.
func BenchmarkIdle(b *testing.B) {
	const known, idle, running = 50, 200, 3
	r := newRegion(b)
	h := r.newHost("--log-level", "info", "--storage-reserve-mib", "0")
	createRange := func(from, to int, power metalv1.PowerState) {
		for i := from; i < to; i++ {
			spec := h.spec("")
			spec.Power, spec.DiskMiB, spec.MemoryMiB = power, 64, 64
			if power == "running" {
				spec.MemoryMiB = 128
			}
			h.create(fmt.Sprintf("vm-%03d", i), spec)
		}
		for i := from; i < to; i++ {
			h.waitConverged(fmt.Sprintf("vm-%03d", i))
		}
	}
	createRange(0, running, "running")
	createRange(running, known, "stopped")
	h.stop()
	h.start()
	h.waitConverged("vm-000")
	b.ReportMetric(float64(h.residentMiB(b)), "MiB/50-known")
	createRange(known, idle, "stopped")
	h.stop()
	h.start()
	h.waitConverged("vm-000")
	h.waitConverged(fmt.Sprintf("vm-%03d", idle-1))
	// Long enough for several resyncs.
	const span = 3 * time.Minute
	before := h.cpuTime(b)
	<-time.After(span)
	b.ReportMetric(100*(h.cpuTime(b)-before).Seconds()/span.Seconds(), "%core/200-idle")
	b.ReportMetric(float64(h.residentMiB(b)), "MiB/200-known")
	b.ReportMetric(0, "ns/op")
}

// residentMiB returns the RSS of metald.
func (h *host) residentMiB(b *testing.B) int {
	b.Helper()
	data, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", h.process.PID()))
	if err != nil {
		b.Fatal(err)
	}
	for line := range strings.Lines(string(data)) {
		if fields := strings.Fields(line); len(fields) >= 2 && fields[0] == "VmRSS:" {
			kib, err := strconv.Atoi(fields[1])
			if err != nil {
				b.Fatal(err)
			}
			return kib >> 10
		}
	}
	b.Fatal("metald has no VmRSS")
	return 0
}

// cpuTime returns the CPU time that metald has used.
func (h *host) cpuTime(b *testing.B) time.Duration {
	b.Helper()
	data, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", h.process.PID()))
	if err != nil {
		b.Fatal(err)
	}
	fields := strings.Fields(string(data[strings.LastIndexByte(string(data), ')')+1:]))
	var ticks int64
	for _, at := range []int{11, 12} { // utime, stime, counted from the third field
		n, err := strconv.ParseInt(fields[at], 10, 64)
		if err != nil {
			b.Fatal(err)
		}
		ticks += n
	}
	return time.Duration(ticks) * time.Second / 100
}
