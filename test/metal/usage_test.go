//go:build integration

package metal

import (
	"fmt"
	"net/http"
	"path/filepath"
	"syscall"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qmp"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestDiskLimitsAndUsage(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost()
	address := public(1)
	spec := h.spec(address)
	spec.DiskLimits = metalv1.DiskLimits{ThroughputMiBps: 100, IOPS: 5000}
	h.create("web", spec)
	spec = h.spec("")
	spec.Power = metalv1.PowerStopped
	h.create("off", spec)
	h.waitConverged("web")
	r.bootID(address)
	pid := h.onlyProcess()

	// checkAndClearLimits kills metald, because QMP serves one client at a time.
	checkAndClearLimits := func(bps, iops int64) {
		t.Helper()
		h.kill()
		monitor, err := qmp.Dial(t.Context(), filepath.Join(h.base, "run/1/qmp.sock"), pid, wait.Timeout, func(string) {})
		if err != nil {
			t.Fatal(err)
		}
		var blocks []struct{ Inserted struct{ BPS, IOPS int64 } }
		if err := monitor.Execute(t.Context(), "query-block", nil, &blocks); err != nil || blocks[0].Inserted.BPS != bps || blocks[0].Inserted.IOPS != iops {
			t.Errorf("QEMU's limits = %+v, %v, want %d and %d", blocks, err, bps, iops)
		}
		none := map[string]any{"id": "disk/virtio-backend", "bps": 0, "bps_rd": 0, "bps_wr": 0, "iops": 0, "iops_rd": 0, "iops_wr": 0}
		if err := monitor.Execute(t.Context(), "block_set_io_throttle", none, nil); err != nil {
			t.Error(err)
		}
		monitor.Close()
		h.start()
	}
	usage := func() metalv1.Usage {
		t.Helper()
		return wait.Until(t, "the usage is complete", func() (metalv1.Usage, bool) {
			u, err := h.atlas().GetUsage(t.Context(), "web")
			if err != nil || u == nil {
				t.Fatalf("GetUsage = %v, %v", u, err)
			}
			return *u, u.Disk != nil && u.Network != nil
		})
	}

	before := usage()
	checkAndClearLimits(100<<20, 5000)
	// An unrelated change shows when the new daemon has reconciled the VM.
	h.must(h.atlas().SetDisk(t.Context(), "web", 272))
	h.waitConverged("web")
	checkAndClearLimits(100<<20, 5000)
	h.must(h.atlas().SetDiskWithLimits(t.Context(), "web", 272, metalv1.DiskLimits{IOPS: 300}))
	h.waitConverged("web")
	checkAndClearLimits(0, 300)

	// The counters survived those daemon restarts and follow the guest's activity.
	const sent = 1 << 20
	r.page(address, fmt.Sprint("/bytes?n=", sent))
	response := r.guestAPI(address).Do(http.MethodPost, "/log?interval=10ms", nil)
	if response.Status >= http.StatusMultipleChoices {
		t.Fatalf("start the guest's log: status %d: %s", response.Status, response.Body)
	}
	after := wait.Until(t, "the guest has written", func() (metalv1.Usage, bool) {
		u := usage()
		return u, u.Disk.WriteOperations >= before.Disk.WriteOperations+20
	})
	if after.CPUSeconds <= before.CPUSeconds || after.MemoryBytes < 32<<20 || after.MemoryBytes > 512<<20 ||
		after.Disk.ReadBytes == 0 || after.Disk.WriteBytes <= before.Disk.WriteBytes ||
		after.Network.SentBytes < before.Network.SentBytes+sent || after.Network.ReceivedBytes >= sent {
		t.Errorf("usage went from %s to %s", toJSON(before), toJSON(after))
	}

	// A hung process loses only its disk counters, and a stopped VM has none.
	if err := syscall.Kill(pid, syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = syscall.Kill(pid, syscall.SIGCONT) }()
	all, err := h.atlas().ListUsage(t.Context())
	if u := all["web"]; err != nil || len(all) != 1 || u.Disk != nil || u.Network == nil || u.CPUSeconds < after.CPUSeconds {
		t.Errorf("ListUsage = %s, %v", toJSON(all), err)
	}
}
