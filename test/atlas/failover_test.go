//go:build integration

package atlas

import (
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

func (s sandbox) powerOff(host string) {
	s.Helper()
	s.freehold("dev power-off %s --data %s", host, filepath.Join(s.dir, "data"))
}

func (s sandbox) powerOn(host string) {
	s.Helper()
	s.freehold("dev power-on %s --data %s", host, filepath.Join(s.dir, "data"))
}

func (s sandbox) host(name string) atlasv1.HostStatus {
	s.Helper()
	host, err := client.Hosts(s.client).Get(s.Context(), name)
	s.must(err)
	return host.Status
}

// fence returns a host's condition Fenced, or nil.
func (s sandbox) fence(host string) *meta.Condition {
	s.Helper()
	return meta.FindCondition(s.host(host).Conditions, atlasv1.ConditionFenced)
}

// blocked returns the addresses whose clients Ceph refuses, sorted.
func (s sandbox) blocked() (addresses []string) {
	s.Helper()
	var osdMap struct {
		Ranges map[string]string `json:"range_blocklist"`
	}
	s.cephJSON(&osdMap, "ceph", "osd dump")
	for _, entry := range slices.Sorted(maps.Keys(osdMap.Ranges)) {
		address, _, _ := strings.Cut(strings.TrimPrefix(entry, "cidr:"), ":")
		addresses = append(addresses, address)
	}
	return addresses
}

func runsElsewhere(vm atlasv1.VirtualMachineStatus, lost string) bool {
	return vm.Host != lost && vm.State == atlasv1.StateRunning && vm.Failover != nil && vm.Failover.From == lost && !vm.Failover.Pending
}

// awaitFailover waits until the VM a has left a host that was lost at the given time, and serves the workload again.
func (s sandbox) awaitFailover(w *workload.Client, lost string, at time.Time) {
	s.Helper()
	vm := wait.Within(s, 3*time.Minute, "the VM runs on another host than "+lost, func() (atlasv1.VirtualMachineStatus, bool) {
		vm := s.vm("a")
		return vm, runsElsewhere(vm, lost)
	})
	running := time.Since(at)
	w.AwaitWrite()
	const precision = 100 * time.Millisecond
	s.Logf("after the loss of %s, the VM left it at %s, ran on %s at %s (the target is 60s) and served at %s", lost,
		vm.Failover.At.Sub(at).Round(precision), vm.Host, running.Round(precision), time.Since(at).Round(precision))
}

// awaitReturn waits until a fenced host is Ready and Ceph admits it again. That must not happen while the host has a copy
// of the VM a.
func (s sandbox) awaitReturn(host string) {
	s.Helper()
	wait.Until(s, "the fence of "+host+" is lifted", func() (string, bool) {
		h, blocked := s.host(host), s.blocked()
		stale, _ := filepath.Glob(filepath.Join(s.baseDir(host), "vms", s.vm("a").ID))
		if len(blocked) == 0 && len(stale) > 0 {
			s.Fatalf("the fence is lifted, but the host has %v", stale)
		}
		admitted := meta.FindCondition(h.Conditions, atlasv1.ConditionFenced) == nil && !slices.Contains(blocked, h.Registration.Address.String())
		ready := readyCondition(h.Readiness).Status == meta.ConditionTrue
		if ready && len(stale) > 0 {
			s.Fatalf("the host is Ready, but has %v", stale)
		}
		return fmt.Sprintf("Ceph blocks %v; the host has %v and %+v", blocked, stale, h.Conditions), admitted && ready && len(stale) == 0
	})
}

// failOverAndReturn cuts the power of the host of the VM a, and restores it once the VM runs elsewhere.
func (s sandbox) failOverAndReturn() {
	w := s.startWorkload("a", "data")
	identity, lost := s.identity("a"), s.vm("a").Host
	died := time.Now()
	s.powerOff(lost)
	s.awaitFailover(w, lost, died)
	if blocked := s.blocked(); !slices.Equal(blocked, []string{s.host(lost).Registration.Address.String()}) {
		s.Errorf("Ceph blocks %v, want only %s", blocked, lost)
	}
	s.compareIdentities(identity, s.identity("a"), true)
	s.powerOn(lost)
	s.awaitReturn(lost)
	w.Finish(workload.Limits{})
}
