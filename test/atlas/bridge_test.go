//go:build integration

package atlas

import (
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/testkit/dnsmasq"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

const bridgedManifest = `kind: Network
metadata: {name: lan}
spec: {bridge: br0}
---
kind: VirtualMachine
metadata: {name: nas}
spec:
  image: sandbox
  memoryMiB: 128
  diskMiB: 512
  nics: [{network: lan}]
`

// bridgeUplinks moves each host's uplink into the bridge br0. It returns the first three bytes of the LAN's addresses.
func (s sandbox) bridgeUplinks(hosts []string) (subnet string) {
	for _, host := range hosts {
		address := strings.Fields(s.ip("-n %s -4 -brief address show eth0", s.namespace(host)))[2]
		gateway := strings.Fields(s.ip("-n %s route show default", s.namespace(host)))[2]
		for _, command := range []string{
			"link add br0 up type bridge", "link set eth0 master br0", "address add " + address + " dev br0",
			"route replace default via " + gateway + " dev br0", "address flush eth0",
		} {
			s.ip("-n %s %s", s.namespace(host), command)
		}
		subnet = gateway[:strings.LastIndex(gateway, ".")]
	}
	return subnet
}

func TestBridgedNetwork(t *testing.T) {
	s := startSandbox(t)
	server, leaseFile := dnsmasq.Command(t, "fhdev"+s.id(), fmt.Sprintf("%[1]s.240,%[1]s.249", s.bridgeUplinks(hosts)))
	proctest.Start(t, server)
	for _, name := range hosts {
		wait.Until(t, name+" reports its bridge", func() (atlasv1.HostStatus, bool) {
			host, err := client.Hosts(s.client).Get(s.Context(), name)
			s.must(err)
			bridges := host.Status.Features.Bridges
			return host.Status, len(bridges) == 1 && bridges[0].Up && readyCondition(host.Status.Readiness).Status == meta.ConditionTrue
		})
	}
	apply := s.command("freehold", "apply", "-f", "-")
	apply.Stdin = strings.NewReader(bridgedManifest)
	proctest.Run(t, apply)
	observed := func() atlasv1.VirtualMachineStatus {
		return wait.Until(t, "the guest's address is observed", func() (atlasv1.VirtualMachineStatus, bool) {
			status := s.vm("nas")
			return status, len(status.NICs) == 1 && len(status.NICs[0].Addresses) > 0
		})
	}
	s.freehold("wait vm/nas --for=ready")
	before := observed()
	address := before.NICs[0].Addresses[0]
	if leases, _ := os.ReadFile(leaseFile); !strings.Contains(string(leases), fmt.Sprintf("%s %s ", before.NICs[0].MAC, address)) {
		t.Fatalf("the guest has %+v, but the leases are %q", before.NICs, leases)
	}

	var conn net.Conn
	wait.NoError(t, "the guest accepts a connection", func() (err error) {
		conn, err = net.Dial("tcp", address.String()+":7")
		return err
	})
	defer conn.Close()
	s.freehold("migrate vm nas --wait")
	s.must(conn.SetDeadline(time.Now().Add(wait.Timeout)))
	_, err := io.WriteString(conn, "\n")
	s.must(err)
	_, err = conn.Read(make([]byte, 1))
	s.must(err)
	if after := observed(); after.Host == before.Host || after.NICs[0].Addresses[0] != address {
		t.Errorf("after the migration from %s: %+v", before.Host, after)
	}
}
