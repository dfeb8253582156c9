package talos

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"github.com/siderolabs/talos/pkg/machinery/client"
	"google.golang.org/grpc"
	certutil "k8s.io/client-go/util/cert"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

const (
	talosPort = "50000"
	// probeTimeout bounds one probe, and callTimeout one API call.
	probeTimeout = 5 * time.Second
	callTimeout  = time.Minute
)

// machineState is the result of a probe.
type machineState int

const (
	// maintenance means that the machine has no configuration.
	maintenance machineState = iota
	// member means that the machine's certificate is signed by the cluster's CA.
	member
	// foreign means that the machine is configured for another cluster.
	foreign
)

// machine is one Talos machine and the credentials of the cluster it should belong to.
type machine struct {
	node string
	// address is the address to dial: the machine's own, or that of a machine that forwards to it.
	address  string
	forwards bool
	creds    credentials
	pair     tls.Certificate
	cas      []*x509.Certificate
	roots    *x509.CertPool
	identity cloudv1.Identity // verified on every connection
}

func hardwareIDsArgument() schema.ListAttribute {
	return schema.ListAttribute{Optional: true, ElementType: types.StringType,
		Description: "The machine's firmware UUID and permanent MAC addresses. If set, nothing is sent to other hardware at its address"}
}

// expect restricts m to the hardware in a hardware_ids argument.
func (m *machine) expect(hardwareIDs types.List) {
	ids, _ := stringList(hardwareIDs) // All values are known during an apply.
	m.identity = cloudv1.ParseIdentity(ids)
}

// newMachine validates the credentials. endpoint defaults to node.
func newMachine(node, endpoint string, creds credentials) (*machine, error) {
	if endpoint == "" {
		endpoint = node
	}
	pair, err := tls.X509KeyPair(creds.cert, creds.key)
	if err != nil {
		return nil, errors.New("client_certificate and client_key in client_configuration are not a valid key pair")
	}
	m := &machine{node: node, address: withPort(endpoint), creds: creds, pair: pair, roots: x509.NewCertPool()}
	if m.cas, err = certutil.ParseCertsPEM(creds.ca); err != nil {
		return nil, errors.New("ca_certificate in client_configuration is not a PEM certificate")
	}
	m.roots.AppendCertsFromPEM(creds.ca)
	m.forwards = host(m.address) != host(withPort(node))
	return m, nil
}

// direct returns a copy of m that bypasses the endpoint.
func (m *machine) direct() *machine {
	d := *m
	d.address, d.forwards = withPort(m.node), false
	return &d
}

func withPort(address string) string {
	if _, _, err := net.SplitHostPort(address); err == nil {
		return address
	}
	if ip := net.ParseIP(strings.Trim(address, "[]")); ip != nil {
		return net.JoinHostPort(ip.String(), talosPort)
	}
	return net.JoinHostPort(address, talosPort)
}

func host(address string) string {
	h, _, err := net.SplitHostPort(address)
	if err != nil {
		return address
	}
	return h
}

// probe determines the machine's state from its certificate and from whether it accepts a client
// without one. It returns an error if the machine is unreachable.
func (m *machine) probe(ctx context.Context) (machineState, error) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	raw, err := new(net.Dialer).DialContext(ctx, "tcp", m.address)
	if err != nil {
		return 0, err
	}
	defer raw.Close()
	stop := context.AfterFunc(ctx, func() { _ = raw.SetDeadline(time.Unix(1, 0)) })
	defer stop()

	var chain []*x509.Certificate
	conn := tls.Client(raw, &tls.Config{
		// The issuer is inspected below, and no credentials are sent.
		InsecureSkipVerify: true,
		NextProtos:         []string{"h2"},
		MinVersion:         tls.VersionTLS12,
		VerifyConnection: func(s tls.ConnectionState) error {
			chain = s.PeerCertificates
			return nil
		},
	})
	err = conn.HandshakeContext(ctx)
	if m.signedByClusterCA(chain) {
		return member, nil
	}
	if err == nil {
		// The machine either sends its HTTP/2 settings or rejects the client with an alert. Do not
		// write first: that can trigger a connection reset, which discards the alert.
		_, err = io.ReadFull(conn, make([]byte, 9))
	}
	var alert *net.OpError
	switch {
	case err == nil:
		return maintenance, nil
	case errors.As(err, &alert) && alert.Op == "remote error":
		return foreign, nil
	case ctx.Err() != nil:
		return 0, fmt.Errorf("connected, but no response within %s", probeTimeout)
	}
	return 0, err
}

// signedByClusterCA checks only the signature, not names or dates: a machine with a wrong clock
// still belongs to its cluster.
func (m *machine) signedByClusterCA(chain []*x509.Certificate) bool {
	return len(chain) > 0 && slices.ContainsFunc(m.cas, func(ca *x509.Certificate) bool {
		return chain[0].CheckSignatureFrom(ca) == nil
	})
}

// call runs f with a client suitable for the machine's state.
func (m *machine) call(ctx context.Context, state machineState, f func(context.Context, machineState, *client.Client) error) error {
	config := &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: m.roots, Certificates: []tls.Certificate{m.pair}}
	if state == maintenance {
		config = &tls.Config{MinVersion: tls.VersionTLS12, InsecureSkipVerify: true}
	}
	// A second connection could lead to another machine than the one that was verified.
	var connected atomic.Bool
	config.VerifyConnection = func(tls.ConnectionState) error {
		if connected.Swap(true) && !m.identity.IsZero() {
			return errors.New("the connection was lost")
		}
		return nil
	}
	c, err := client.New(ctx, client.WithTLSConfig(config), client.WithEndpoints(m.address), client.WithGRPCDialOptions(grpc.WithNoProxy()))
	if err != nil {
		return err
	}
	defer c.Close() //nolint:errcheck
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	if m.forwards && state == member {
		ctx = client.WithNode(ctx, host(withPort(m.node)))
	}
	if err := machineapi.Verify(ctx, c.COSI, m.identity); err != nil {
		return err
	}
	return f(ctx, state, c)
}
