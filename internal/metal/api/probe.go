package api

import (
	"context"
	"errors"
	"fmt"
	"net/netip"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/metal/network"
)

type (
	probeInput struct {
		Address string `query:"address" required:"true" doc:"An IPv4 address."`
	}
	probeOutput struct{ Body metalv1.AddressProbeResult }
)

func (s *Server) probeAddress(ctx context.Context, in *probeInput) (*probeOutput, error) {
	address, err := netip.ParseAddr(in.Address)
	if err != nil || !address.Is4() {
		return nil, rest.Invalid(rest.Cause{Field: "address", Message: "must be an IPv4 address"})
	}
	err = s.ProbeAddress(ctx, address)
	if taken, ok := errors.AsType[*network.ConflictError](err); ok {
		return &probeOutput{metalv1.AddressProbeResult{Conflict: new(taken.Fault())}}, nil
	}
	if err != nil {
		return nil, fmt.Errorf("check address %s: %w", address, err)
	}
	return &probeOutput{}, nil
}
