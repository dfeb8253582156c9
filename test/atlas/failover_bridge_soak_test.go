//go:build integration && soak

//soak:part failover

package atlas

import (
	"fmt"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/dnsmasq"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// bootIDAt waits for the guest with the given address to return its boot ID.
func (s site) bootIDAt(address netip.Addr) string {
	s.Helper()
	c := &http.Client{Timeout: 10 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	return wait.Until(s, "a guest answers at "+address.String(), func() (string, bool) {
		resp, err := apitest.Client{T: s.T, URL: "http://" + address.String(), HTTP: c}.Try(http.MethodGet, "/boot-id", nil)
		if err != nil {
			return err.Error(), false
		}
		return string(resp.Body), resp.Status == http.StatusOK
	})
}

func TestFailoverOfBridgedNIC(t *testing.T) {
	t.Setenv("PATH", strings.Join([]string{installTraps(t), proctest.BinDir(t), os.Getenv("PATH")}, ":"))
	s := startSite(t, 1, small)
	server, _ := dnsmasq.Command(t, "fhdev"+s.id(), fmt.Sprintf("%[1]s.240,%[1]s.249", s.bridgeUplinks(threeHosts)))
	proctest.Start(t, server)
	for _, name := range threeHosts {
		wait.Until(t, name+" reports its bridge", func() (atlasv1.HostStatus, bool) {
			host := s.host(name)
			return host, len(host.Features.Bridges) == 1 && host.Features.Bridges[0].Up
		})
	}
	s.waitRecovered("host/h1 host/h2 host/h3")
	s.freehold("create network lan --bridge br0")
	s.freehold("create vm nas %s --nic lan --storage-pool ceph --failover --wait", small)
	before := wait.Until(t, "the guest's address is observed", func() (atlasv1.VirtualMachineStatus, bool) {
		vm := s.vm("nas")
		return vm, len(vm.NICs) == 1 && len(vm.NICs[0].Addresses) > 0
	})
	lost, address := before.Host, before.NICs[0].Addresses[0]
	staleBoot := s.bootIDAt(address)

	s.stopMetald(lost)
	s.nftOn(lost, "flush ruleset")
	s.partition(lost, s.cephAddress)
	wait.Within(t, 3*time.Minute, "the VM runs on another host than "+lost, func() (atlasv1.VirtualMachineStatus, bool) {
		vm := s.vm("nas")
		return vm, runsElsewhere(vm, lost)
	})
	if s.bootIDAt(address) == staleBoot {
		t.Error("the stale guest still serves its address")
	}
	// Both copies have the same MAC address, so only silence proves that the stale one does not answer.
	s.freehold("stop vm nas --wait")
	s.nftOn(lost, "flush ruleset")
	if len(s.arpOwners(address)) > 0 {
		t.Error("the stale guest still answers ARP requests after a firewall reload")
	}

	const removeFilters = `for port in $(ip -brief link show type tun master br0 | cut -d' ' -f1); do tc qdisc del dev $port clsact; done`
	proctest.Run(s, exec.Command("ip", "netns", "exec", s.namespace(lost), "sh", "-ec", removeFilters))
	wait.Until(t, "the stale guest answers without its host's filters, which shows that it was running", func() ([]string, bool) {
		owners := s.arpOwners(address)
		return owners, len(owners) > 0
	})
}
