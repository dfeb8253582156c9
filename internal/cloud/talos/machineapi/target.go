package machineapi

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cosi-project/runtime/pkg/safe"
	"github.com/siderolabs/talos/pkg/machinery/client"
	"github.com/siderolabs/talos/pkg/machinery/resources/network"
	"google.golang.org/grpc/codes"
	certutil "k8s.io/client-go/util/cert"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// targetTimeout bounds all calls on one connection to a [Target]. It exceeds QueryTimeout, so that a
// forwarding endpoint has time to report that it cannot reach the node.
const targetTimeout = time.Minute

// ErrForeign means that a [Target] is configured for another cluster.
var ErrForeign = errors.New("the machine belongs to another cluster")

// Target is a machine whose mode is not known in advance. As with talosctl, it is addressed by a
// node and an endpoint.
type Target struct {
	// Identity, if set, is verified on every connection.
	Identity cloudv1.Identity

	node, endpoint string // as "host:port"
	dialer         Dialer
	mutualTLS      *tls.Config
	cas            []*x509.Certificate
}

// Target returns the machine at node, which should belong to the cluster that issued creds. The
// optional endpoint is another address of that machine, or a cluster member that forwards to it.
// Target does not connect, and fails only if creds are invalid.
func (d Dialer) Target(node, endpoint string, creds Credentials) (*Target, error) {
	mutualTLS, err := creds.tls()
	if err != nil {
		return nil, err
	}
	cas, err := certutil.ParseCertsPEM(creds.CA)
	if err != nil {
		return nil, fmt.Errorf("read the Talos CA: %w", err)
	}
	return &Target{
		node:      withPort(node),
		endpoint:  withPort(cmp.Or(endpoint, node)),
		dialer:    d,
		mutualTLS: mutualTLS,
		cas:       cas,
	}, nil
}

// Endpoint returns the "host:port" that [Target.Do] tries first.
func (t *Target) Endpoint() string { return t.endpoint }

// Indirect reports whether the endpoint and the node are different hosts.
func (t *Target) Indirect() bool { return hostOf(t.endpoint) != hostOf(t.node) }

// Do calls f with a client that suits the machine's current mode; see [Client.Secured]. If the
// endpoint cannot reach the machine, Do tries the node's own address, so f may run twice. It returns
// [ErrForeign] if it finds a member of another cluster.
//
// f must use the context that it is given, which tells the endpoint where to forward calls.
func (t *Target) Do(ctx context.Context, f func(context.Context, *Client) error) error {
	reached, err := t.tryEndpoint(ctx, f)
	if reached || !t.Indirect() {
		return err
	}
	mode, probeErr := t.probe(ctx, t.node)
	if probeErr != nil {
		return err // The caller chose the endpoint, so its failure is the relevant one.
	}
	return t.call(ctx, t.node, mode, f)
}

// tryEndpoint calls f through the endpoint. reached is false if the endpoint is down or cannot
// forward to the machine.
func (t *Target) tryEndpoint(ctx context.Context, f func(context.Context, *Client) error) (reached bool, err error) {
	mode, err := t.probe(ctx, t.endpoint)
	if err != nil {
		return false, err
	}
	if t.Indirect() && mode == modeMember {
		err := t.call(client.WithNode(ctx, hostOf(t.node)), t.endpoint, mode, f)
		return client.StatusCode(err) != codes.Unavailable, err
	}
	if t.Indirect() && mode == modeMaintenance && !t.endpointIsNode(ctx) {
		return false, fmt.Errorf("the machine at %s is not %s and cannot forward requests in maintenance mode", t.endpoint, hostOf(t.node))
	}
	return true, t.call(ctx, t.endpoint, mode, f)
}

// call connects to address, verifies the machine's identity and calls f.
func (t *Target) call(ctx context.Context, address string, mode machineMode, f func(context.Context, *Client) error) error {
	if mode == modeForeign {
		return ErrForeign
	}
	config := t.mutualTLS
	if mode == modeMaintenance {
		config = maintenanceTLS()
	}
	dialer := t.dialer
	if !t.Identity.IsZero() {
		// A second connection could reach a different machine from the one that was verified.
		dialer = dialer.Once()
	}
	c, err := newClient(address, mode == modeMember, config, dialer)
	if err != nil {
		return err
	}
	defer c.Close()
	ctx, cancel := context.WithTimeout(ctx, targetTimeout)
	defer cancel()
	if err := c.verify(ctx, t.Identity); err != nil {
		return c.classify(ctx, "verify identity", err)
	}
	return f(ctx, c)
}

// endpointIsNode reports whether the maintenance-mode machine at the endpoint has the node's
// address. Without this check, it could receive another machine's configuration.
func (t *Target) endpointIsNode(ctx context.Context) bool {
	nodeIPs, err := net.DefaultResolver.LookupNetIP(ctx, "ip", hostOf(t.node))
	if err != nil {
		return false
	}
	var endpointIPs []netip.Addr
	err = t.call(ctx, t.endpoint, modeMaintenance, func(ctx context.Context, c *Client) (err error) {
		endpointIPs, err = c.allIPs(ctx)
		return err
	})
	if err != nil {
		return false
	}
	return slices.ContainsFunc(nodeIPs, func(ip netip.Addr) bool { return slices.Contains(endpointIPs, ip.Unmap()) })
}

// allIPs returns every address that the machine lists as its own, including external ones.
func (c *Client) allIPs(ctx context.Context) ([]netip.Addr, error) {
	list, err := safe.StateListAll[*network.NodeAddress](ctx, c.cosi)
	if err != nil {
		return nil, c.classify(ctx, "list addresses", err)
	}
	var ips []netip.Addr
	for addresses := range list.All() {
		for _, ip := range addresses.TypedSpec().IPs() {
			ips = append(ips, ip.Unmap())
		}
	}
	return ips, nil
}

// withPort adds the default port to an address that has none. Unlike [cloudv1.ParseMachineAddress],
// it accepts any host name, as talosctl does.
func withPort(address string) string {
	if _, _, err := net.SplitHostPort(address); err == nil {
		return address
	}
	if ip := net.ParseIP(strings.Trim(address, "[]")); ip != nil {
		address = ip.String()
	}
	return net.JoinHostPort(address, strconv.Itoa(cloudv1.DefaultTalosPort))
}

func hostOf(address string) string {
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		return address
	}
	return host
}
