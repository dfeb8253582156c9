package linux

import "context"

// MeshLink returns the name of the WireGuard interface.
func MeshLink(prefix string) string { return names{prefix}.mesh() }

// Guard installs the host rules that restrict mesh traffic to VMs, or removes them if there are no
// VMs and no mesh. Call it after creating or deleting the mesh interface. It returns the MTU for
// that interface.
func (n *Network) Guard(context.Context) (mtu int, err error) {
	s := &n.shared
	s.mu.Lock()
	defer s.mu.Unlock()
	s.invalidate()
	if err := s.refresh(); err != nil {
		return 0, err
	}
	if s.unused() {
		err = s.deleteTableIfUnused()
	} else {
		err = s.repair()
	}
	return meshMTU(s.info.mtu), err
}

// meshMTU returns the uplink's MTU minus the WireGuard overhead, but at least the IPv6 minimum.
func meshMTU(uplink int) int { return max(uplink-meshOverhead, 1280) }
