package host

import (
	"context"
	"fmt"

	metalv1 "freehold.dev/freehold/api/metal"
)

// managementBlob holds the management endpoints of the last sync.
const managementBlob = "metal/management"

// Management keeps guests from the region's management endpoints.
type Management interface {
	// SetManagementEndpoints replaces the endpoints that are closed to guests.
	SetManagementEndpoints([]metalv1.ManagementEndpoints)
	// Listeners returns this host's own endpoints.
	Listeners() metalv1.Listeners
}

// LoadManagementEndpoints puts the stored endpoints into effect. Call it before anything configures the host's network.
func (s *Service) LoadManagementEndpoints(ctx context.Context) error {
	var endpoints []metalv1.ManagementEndpoints
	if err := s.decodeBlob(ctx, managementBlob, &endpoints); err != nil {
		return fmt.Errorf("load the management endpoints: %w", err)
	}
	s.Management.SetManagementEndpoints(endpoints)
	return nil
}
