//go:build integration

package metal

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qmp"
	"freehold.dev/freehold/internal/testkit/wait"
)

// BenchmarkStart compares the time from when a VM is accepted until its guest runs, with the image at hand and another VM on
// the host, which is held, with that of the same QEMU started by hand. QEMU greets long before it has made the machine: what
// is waited for is its answer to being told to go on.
func BenchmarkStart(b *testing.B) {
	r := newRegion(b)
	h := r.newHost("--log-level", "info")
	h.call(http.StatusAccepted, http.MethodPut, vm("first"), h.spec(""))
	h.settled("first")
	h.call(http.StatusAccepted, http.MethodPut, vm("first")+"/power", map[string]any{"state": "paused"})
	h.settled("first")
	var accepted, byHand []time.Duration
	for i := range 9 {
		id := fmt.Sprintf("vm-%d", i)
		spec := h.spec("")
		h.call(http.StatusAccepted, http.MethodPut, vm(id), spec)
		start := time.Now()
		// The log tells without taking part of the processors, as requests would.
		// Poll at a fixed interval: the backoff of package wait would skew the measurement.
		poll := time.NewTicker(time.Millisecond)
		for !strings.Contains(h.logs.String(), fmt.Sprintf(`"vm":%q,"from":"created","to":"running"`, id)) {
			select {
			case <-poll.C:
			case <-b.Context().Done():
				b.Fatal("the log does not say that the guest runs")
			}
		}
		poll.Stop()
		accepted = append(accepted, time.Since(start))
		h.settled(id)
		arguments, err := os.ReadFile("/proc/" + h.processOf(id) + "/cmdline")
		if err != nil {
			b.Fatal(err)
		}
		h.call(http.StatusAccepted, http.MethodPut, vm(id)+"/power", map[string]any{"state": "stopped"})
		h.settled(id)
		byHand = append(byHand, h.startByHand(b, strings.Split(strings.TrimRight(string(arguments), "\x00"), "\x00")))
		h.call(http.StatusAccepted, http.MethodDelete, vm(id), nil)
		h.gone(id)
	}
	b.ReportMetric(median(accepted).Seconds()*1000, "ms/accepted-to-running")
	b.ReportMetric(median(byHand).Seconds()*1000, "ms/by-hand")
	b.ReportMetric(median(accepted).Seconds()/median(byHand).Seconds(), "x-by-hand")
	b.ReportMetric(0, "ns/op")
}

// processOf is the id of a VM's only process.
func (h *host) processOf(id string) string {
	h.t.Helper()
	for path, pids := range h.processes() {
		if filepath.Base(filepath.Dir(path)) == id && len(pids) == 1 {
			return pids[0]
		}
	}
	h.t.Fatalf("not one QEMU of %s: %v", id, h.processes())
	return ""
}

func median(d []time.Duration) time.Duration {
	d = slices.Sorted(slices.Values(d))
	return d[len(d)/2]
}

var (
	socketFD = regexp.MustCompile(`,fd=\d+,`)
	tapFD    = regexp.MustCompile(`tap,id=(\w+),fd=\d+(,vhost=\w+)?`)
)

// startByHand starts QEMU with the arguments of a VM, on its disk, with sockets of its own and QEMU's own network.
func (h *host) startByHand(b *testing.B, arguments []string) time.Duration {
	b.Helper()
	folder, err := os.MkdirTemp("", "hand")
	if err != nil {
		b.Fatal(err)
	}
	defer os.RemoveAll(folder)
	monitor := ""
	for i, a := range arguments {
		a = tapFD.ReplaceAllString(a, "user,id=$1")
		if strings.HasPrefix(a, "socket,") && socketFD.MatchString(a) {
			path := filepath.Join(folder, strconv.Itoa(i))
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
	if err := h.space.start(cmd); err != nil {
		b.Fatal(err)
	}
	defer func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	}()
	ctx, cancel := context.WithTimeout(b.Context(), wait.Timeout)
	defer cancel()
	poll := time.NewTicker(time.Millisecond)
	defer poll.Stop()
	for {
		monitor, err := qmp.Dial(ctx, monitor, cmd.Process.Pid, wait.Timeout, func(qmp.Event) {})
		if err == nil {
			defer monitor.Close()
			if err := monitor.Execute(ctx, "cont", nil, nil); err != nil {
				b.Fatal(err)
			}
			return time.Since(start)
		}
		select {
		case <-poll.C:
		case <-ctx.Done():
			b.Fatalf("QEMU's monitor does not greet: %v\n%s", err, stderr.String())
		}
	}
}

// BenchmarkIdle measures the host daemon with many VMs that are as they are declared.
func BenchmarkIdle(b *testing.B) {
	const known, idle, running = 50, 200, 3
	r := newRegion(b)
	h := r.newHost("--log-level", "info", "--storage-reserve-mib", "0")
	declare := func(from, to int, power string) {
		for i := from; i < to; i++ {
			spec := h.spec("")
			spec["power"], spec["disk_mib"], spec["memory_mib"] = power, 64, 64
			if power == "running" {
				spec["memory_mib"] = 128
			}
			h.call(http.StatusAccepted, http.MethodPut, vm(fmt.Sprintf("vm-%03d", i)), spec)
		}
		for i := from; i < to; i++ {
			h.settled(fmt.Sprintf("vm-%03d", i))
		}
	}
	declare(0, running, "running")
	declare(running, known, "stopped")
	h.stop()
	h.start()
	h.settled("vm-000")
	b.ReportMetric(float64(h.residentMiB(b)), "MiB/50-known")
	declare(known, idle, "stopped")
	h.stop()
	h.start()
	h.settled("vm-000")
	h.settled(fmt.Sprintf("vm-%03d", idle-1))
	// Over some minutes each VM was looked at some times.
	const span = 3 * time.Minute
	before := h.processorTime(b)
	<-time.After(span)
	b.ReportMetric(100*(h.processorTime(b)-before).Seconds()/span.Seconds(), "%core/200-idle")
	b.ReportMetric(float64(h.residentMiB(b)), "MiB/200-known")
	b.ReportMetric(0, "ns/op")
}

// residentMiB is the memory that metald has resident.
func (h *host) residentMiB(b *testing.B) int {
	b.Helper()
	data, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", h.cmd.Process.Pid))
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

// processorTime is what metald has taken so far.
func (h *host) processorTime(b *testing.B) time.Duration {
	b.Helper()
	data, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", h.cmd.Process.Pid))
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
