package linux

import (
	"bytes"
	"fmt"
	"net"
)

// gatewayMAC is the same for every VM on every host, so that a guest's neighbor cache stays valid
// across a live migration.
var gatewayMAC = net.HardwareAddr{0x02, 0x5e, 0x1f, 0x0e, 0xff, 0xff}

// ensureGatewayMAC sets the tap device's address. The kernel announces a change to a running guest.
func ensureGatewayMAC(ns *namespace, v *view) error {
	tap, ok := v.links[tapName]
	if !ok || bytes.Equal(tap.Attrs().HardwareAddr, gatewayMAC) {
		return nil
	}
	err := ns.do(func() error {
		return ensureSysctls(sysctl{"ipv4/conf/" + tapName + "/arp_notify", "1"}, sysctl{"ipv6/conf/" + tapName + "/ndisc_notify", "1"})
	})
	if err != nil {
		return err
	}
	if err := v.LinkSetHardwareAddr(tap, gatewayMAC); err != nil {
		return fmt.Errorf("set MAC address of %s: %w", tapName, err)
	}
	return v.read() // the change flushes the device's neighbors
}
