package talos

import (
	"context"
	"fmt"
	"net"
	"net/netip"

	"github.com/cosi-project/runtime/pkg/safe"
	"github.com/siderolabs/talos/pkg/machinery/client"
	"github.com/siderolabs/talos/pkg/machinery/resources/network"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

type clientFunc func(context.Context, machineState, *client.Client) error

// withClient runs f with a client for the machine. The endpoint may be another address of the same
// machine, or a cluster member that forwards to it. If the endpoint is unusable, withClient tries
// the node's own address.
func (m *machine) withClient(ctx context.Context, f clientFunc) error {
	state, err := m.probe(ctx)
	switch {
	case err != nil:
	case state == foreign:
		return errForeign
	case state == member:
		if err = m.call(ctx, state, f); !m.forwards || status.Code(err) != codes.Unavailable {
			return err
		}
	case !m.forwards || m.endpointIsNode(ctx):
		return m.call(ctx, state, f)
	default:
		err = fmt.Errorf("the machine at %s is not %s and cannot forward requests in maintenance mode", m.address, m.node)
	}
	if m.forwards {
		direct := m.direct()
		if state, probeErr := direct.probe(ctx); probeErr == nil {
			if state == foreign {
				return errForeign
			}
			return direct.call(ctx, state, f)
		}
	}
	return err
}

// endpointIsNode reports whether the maintenance-mode machine at the endpoint has the node's
// address. Without this check, it could receive another machine's configuration.
func (m *machine) endpointIsNode(ctx context.Context) bool {
	wanted := map[netip.Addr]bool{}
	if ip, err := netip.ParseAddr(host(withPort(m.node))); err == nil {
		wanted[ip.Unmap()] = true
	} else if found, err := net.DefaultResolver.LookupNetIP(ctx, "ip", host(withPort(m.node))); err == nil {
		for _, ip := range found {
			wanted[ip.Unmap()] = true
		}
	}
	matches := false
	err := m.call(ctx, maintenance, func(ctx context.Context, _ machineState, c *client.Client) error {
		list, err := safe.StateListAll[*network.NodeAddress](ctx, c.COSI)
		if err != nil {
			return err
		}
		for address := range list.All() {
			for _, prefix := range address.TypedSpec().Addresses {
				matches = matches || wanted[prefix.Addr().Unmap()]
			}
		}
		return nil
	})
	return err == nil && matches
}
