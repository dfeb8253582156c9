//go:build integration && soak

//soak:part volumes

package atlas

import (
	"net/http"
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/wait"
	"freehold.dev/freehold/internal/testkit/workload"
)

// awaitVolume waits until a volume is in a state, and is held by vm, which may be empty.
func (s sandbox) awaitVolume(name string, state atlasv1.VolumeState, vm string) {
	s.Helper()
	wait.Until(s, name+" is "+string(state), func() (atlasv1.VolumeStatus, bool) {
		volume := s.volume(name)
		return volume, volume.State == state && volume.VirtualMachine == vm
	})
}

// stallTransfers drops what a host sends to the other after the first bytes, until resume is called.
func (s sandbox) stallTransfers(host string) (awaitStall, resume func()) {
	s.nftOn(host, "add table inet stall; add chain inet stall out { type filter hook output priority -300; }; "+
		"add rule inet stall out tcp sport 9002 quota over 256 kbytes counter drop")
	awaitStall = func() {
		wait.Until(s, "a transfer stalls", func() (string, bool) {
			rules := s.nftOn(host, "list table inet stall")
			return rules, !strings.Contains(rules, "packets 0 ")
		})
	}
	return awaitStall, func() { s.nftOn(host, "delete table inet stall") }
}

func TestVolumesSurviveKills(t *testing.T) {
	s := startSandbox(t)
	s.freehold("wait host/h1 host/h2 --for=ready")
	s.freehold("create vm a %s --wait", small)
	s.freehold("create vm b %s --wait", small)

	for volume, kill := range map[string]func(sandbox){"server": sandbox.killServer, "metald": sandbox.killHosts} {
		s.run(volume+" is killed during attach, migrate, detach and move", func(s sandbox) {
			killDuringTransfer := func(command string) {
				awaitStall, resume := s.stallTransfers(s.volume(volume).Host)
				s.freehold("%s", command)
				awaitStall()
				kill(s)
				resume()
			}
			s.freehold("create volume %s --size 16Mi --vm a", volume)
			kill(s)
			s.awaitVolume(volume, atlasv1.VolumeAttached, "a")
			s.guestVolume(http.MethodPut, "a", volume)

			w := s.startWorkload("a", volume)
			killDuringTransfer("migrate vm a")
			s.converged("a", "b")
			w.Finish(workload.Limits{})
			s.onlyVolumes(volume)
			records := s.records("a", volume)

			s.guestVolume(http.MethodDelete, "a", volume)
			s.freehold("detach volume %s", volume)
			kill(s)
			s.awaitVolume(volume, atlasv1.VolumeDetached, "")

			if s.vm("b").Host == s.vm("a").Host {
				s.freehold("migrate vm b --wait")
			}
			killDuringTransfer("attach volume " + volume + " --vm b")
			s.awaitVolume(volume, atlasv1.VolumeAttached, "b")
			s.checkRecords("b", volume, records)
			s.onlyVolumes(volume)

			s.guestVolume(http.MethodDelete, "b", volume)
			s.freehold("detach volume %s --wait", volume)
			_, err := client.Volumes(s.client).Delete(s.Context(), volume, client.DeleteOptions{})
			s.must(err)
			kill(s)
			s.onlyVolumes()
		})
	}

	s.run("a drain moves a detached volume", func(s sandbox) {
		s.freehold("create volume data --size 16Mi --vm b")
		s.guestVolume(http.MethodPut, "b", "data")
		s.startWorkload("b", "data").Finish(workload.Limits{})
		records, host := s.records("b", "data"), s.vm("b").Host
		s.freehold("delete vm b")
		s.freehold("drain host %s --wait", host)
		if volume := s.volume("data"); volume.Host == host {
			s.Fatalf("the drained host still has the volume: %+v", volume)
		}
		s.onlyVolumes("data")
		s.freehold("attach volume data --vm a --wait")
		s.checkRecords("a", "data", records)
	})
}
