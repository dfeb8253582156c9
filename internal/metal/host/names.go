package host

import (
	"context"
	"fmt"
	"net/netip"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
)

// namesBlob holds the name zones of the last sync. Unlike regionBlob, it is not decoded periodically.
const namesBlob = "metal/names"

// names are the name zones that are in effect.
type names struct {
	zones     []metalv1.NameZone
	byAddress map[netip.Addr]network.Zone
}

func (s *Service) setNames(zones []metalv1.NameZone) {
	s.names.Store(&names{zones: zones, byAddress: network.IndexZones(zones)})
}

// LoadNames puts the stored name zones into effect. Call it before serving guests or syncs.
func (s *Service) LoadNames(ctx context.Context) error {
	var zones []metalv1.NameZone
	if err := s.decodeBlob(ctx, namesBlob, &zones); err != nil {
		return fmt.Errorf("load the names of VMs: %w", err)
	}
	s.setNames(zones)
	return nil
}

// ZoneOf returns the zone that has a mesh address, or an empty one.
func (s *Service) ZoneOf(address netip.Addr) network.Zone { return s.names.Load().byAddress[address] }
