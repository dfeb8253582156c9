package qemu

import (
	"context"
	"fmt"
	"strconv"
	"strings"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/launcher"
	"freehold.dev/freehold/internal/metal/vm"
)

// PCI addresses, from which guests derive the names of interfaces.
const (
	routedNICAddress       = 0x5
	firstBridgedNICAddress = 0x14
)

// nic is a network interface and its tap device.
type nic struct {
	id, netdev, mac string
	model           metalv1.NICModel
	address         int
	// mtu is advertised to the guest. It is 0 for a bridged interface, whose MTU can differ between hosts.
	mtu int
	tap launcher.Tap
}

func bridgedNICID(index int) string { return fmt.Sprintf("nic%d", index) }

// nicsOf returns the interfaces of m. It includes a routed one of the model none, whose tap device the
// process holds without using it, because the host treats a closed one as a fault.
func nicsOf(m vm.Machine, vhost bool) (all []nic) {
	devices := m.Hardware.Devices
	if m.Link.Tap != "" {
		all = append(all, nic{
			id: "nic", netdev: "net", mac: m.MAC, model: devices.RoutedNIC, address: routedNICAddress, mtu: m.Link.MTU,
			tap: launcher.Tap{Namespace: m.Link.Namespace, Name: m.Link.Tap, FD: launcher.TapFD},
		})
	}
	for _, b := range devices.BridgedNICs {
		all = append(all, nic{
			id: bridgedNICID(b.Index), netdev: fmt.Sprintf("net%d", b.Index), mac: b.MAC, model: b.Model, address: firstBridgedNICAddress + b.Index,
			tap: launcher.Tap{Namespace: m.Link.HostNamespace, Name: m.Link.BridgedTaps[b.Index], FD: launcher.BridgedTapFD(b.Index)},
		})
	}
	for i := range all {
		n := &all[i]
		n.tap.Queues = 1
		if n.model == "" || n.model == metalv1.NICVirtio {
			n.tap.Queues = queues(m.Compute)
			n.tap.Vhost = vhost
		}
	}
	return all
}

func tapsOf(m vm.Machine, vhost bool) (taps []launcher.Tap) {
	for _, n := range nicsOf(m, vhost) {
		taps = append(taps, n.tap)
	}
	return taps
}

func nicArguments(m vm.Machine, vhost bool) (args []string) {
	for _, n := range nicsOf(m, vhost) {
		if n.model == metalv1.NICNone {
			continue
		}
		netdev := "tap,id=" + n.netdev + ",fds=" + descriptors(n.tap.FD, n.tap.Queues)
		if n.tap.Vhost {
			netdev += ",vhost=on,vhostfds=" + descriptors(n.tap.VhostFD(), n.tap.Queues)
		}
		args = append(args, "-netdev", netdev, "-device", n.device()+",romfile=")
	}
	return args
}

func (n nic) device() string {
	options := fmt.Sprintf("netdev=%s,id=%s,addr=%#x,mac=%s", n.netdev, n.id, n.address, n.mac)
	if n.model == metalv1.NICE1000 {
		return "e1000," + options
	}
	// The vhost-net of older kernels cannot reset a queue. A guest that was offered the feature could
	// not migrate to such a host.
	options += ",queue_reset=off"
	if n.tap.Queues > 1 {
		options += ",mq=on"
	}
	if n.mtu > 0 {
		options += fmt.Sprintf(",host_mtu=%d", n.mtu)
	}
	return "virtio-net-pci," + options
}

// descriptors lists n consecutive file descriptors.
func descriptors(first, n int) string {
	var list []string
	for i := range n {
		list = append(list, strconv.Itoa(first+i))
	}
	return strings.Join(list, ":")
}

// announce makes the bridged NICs, if any, send broadcasts for about three seconds, from which switches
// learn where the guest is. QEMU holds them back while the guest is paused.
func (m *machine) announce(ctx context.Context) error {
	var ids []string
	for index := range metalv1.MaxBridgedNICs {
		ids = append(ids, bridgedNICID(index))
	}
	return m.execute(ctx, "announce-self", object{"interfaces": ids, "rounds": 8, "initial": 20, "step": 150, "max": 1000}, nil)
}
