// Package machineapi is a client for the Talos API of a single machine. It covers status, hardware,
// logs, configuration, etcd membership, upgrade, reset and reboot.
package machineapi

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"time"

	cosiv1alpha1 "github.com/cosi-project/runtime/api/v1alpha1"
	"github.com/cosi-project/runtime/pkg/state"
	cosiclient "github.com/cosi-project/runtime/pkg/state/protobuf/client"
	machinepb "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/constants"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// Per-call timeouts. An earlier context deadline takes precedence.
const (
	// ConnectTimeout bounds connecting and the TLS handshake.
	ConnectTimeout = 5 * time.Second
	// QueryTimeout bounds a read-only call.
	QueryTimeout = 10 * time.Second
	// CommandTimeout bounds a command, until the machine has accepted it.
	CommandTimeout = 30 * time.Second
	// EtcdLeaveTimeout bounds leaving etcd, which is synchronous.
	EtcdLeaveTimeout = 90 * time.Second
)

// receiveWindow is how many bytes a machine may send ahead of the reader. It lets an etcd snapshot
// arrive at 40 MiB/s over a round trip of 100 ms.
const receiveWindow = 4 << 20

// Credentials are PEM-encoded admin credentials for a cluster's Talos API.
type Credentials struct {
	CA, Certificate, Key []byte
	// Now is the clock for certificate verification. It defaults to [time.Now].
	Now func() time.Time
	// WorkerGraceSince makes [Dialer.DialWorker] accept certificates that have expired since then, unless it is zero.
	WorkerGraceSince time.Time
}

// Client talks to one machine. It connects lazily and is safe for concurrent use.
type Client struct {
	address string
	secured bool
	conn    *grpc.ClientConn
	last    *lastError
	expiry  atomic.Pointer[time.Time]
	machine machinepb.MachineServiceClient
	cosi    state.State
	config  atomic.Pointer[parsedConfig]
}

// Dialer creates clients that connect through it. It has the signature of [net.Dialer.DialContext].
type Dialer func(ctx context.Context, network, address string) (net.Conn, error)

// TCP returns a Dialer for the host's network.
func TCP() Dialer { return new(net.Dialer).DialContext }

// DialMaintenance returns a client for a machine in maintenance mode. Neither side is
// authenticated, so do not send secrets or treat responses as proof of identity. Calls to a
// configured machine fail with ErrUnauthorized.
func (d Dialer) DialMaintenance(address string) (*Client, error) {
	return dial(address, false, maintenanceTLS(), d)
}

// DialSecured returns a mutual TLS client for a configured machine.
func (d Dialer) DialSecured(address string, c Credentials) (*Client, error) {
	t, err := c.tls()
	if err != nil {
		return nil, err
	}
	return dial(address, true, t, d)
}

// DialWorker is like [Dialer.DialSecured], but honors c.WorkerGraceSince. It must not be used for a
// control-plane machine, which is sent the cluster's keys and can always renew its own certificate.
func (d Dialer) DialWorker(address string, c Credentials) (*Client, error) {
	if c.WorkerGraceSince.IsZero() {
		return d.DialSecured(address, c)
	}
	a, err := cloudv1.ParseMachineAddress(address)
	if err != nil {
		return nil, fmt.Errorf("machine address %q: %w", address, err)
	}
	t, err := c.tls()
	if err != nil {
		return nil, err
	}
	t.InsecureSkipVerify = true // VerifyConnection replaces the standard check.
	t.VerifyConnection = func(state tls.ConnectionState) error {
		return c.verifyWorker(state.PeerCertificates, t.RootCAs, hostOf(a.String()))
	}
	return newClient(a.String(), true, t, d)
}

// verifyWorker checks a server's certificates as package tls does. If the first has expired since
// c.WorkerGraceSince, they are checked as of its last valid moment.
func (c Credentials) verifyWorker(chain []*x509.Certificate, roots *x509.CertPool, host string) error {
	leaf := chain[0] // A handshake without certificates fails earlier.
	at := time.Now()
	if c.Now != nil {
		at = c.Now()
	}
	if at.After(leaf.NotAfter) && leaf.NotAfter.After(c.WorkerGraceSince) {
		at = leaf.NotAfter
	}
	intermediates := x509.NewCertPool()
	for _, cert := range chain[1:] {
		intermediates.AddCert(cert)
	}
	_, err := leaf.Verify(x509.VerifyOptions{Roots: roots, Intermediates: intermediates, DNSName: host, CurrentTime: at})
	return err
}

// Once returns a Dialer for a single client that never reconnects, so that every call reaches the
// same boot of the same machine. Once the connection is lost, calls fail with ErrUnreachable.
func (d Dialer) Once() Dialer {
	var connected atomic.Bool
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		if connected.Load() {
			return nil, errors.New("connection lost; the machine may have rebooted")
		}
		conn, err := d(ctx, network, address)
		connected.Store(err == nil)
		return conn, err
	}
}

// maintenanceTLS accepts any certificate, because an unconfigured machine signs its own.
func maintenanceTLS() *tls.Config {
	return &tls.Config{InsecureSkipVerify: true, MinVersion: tls.VersionTLS12}
}

func (c Credentials) tls() (*tls.Config, error) {
	pair, err := tls.X509KeyPair(c.Certificate, c.Key)
	if err != nil {
		return nil, fmt.Errorf("read the Talos client certificate: %w", err)
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(c.CA) {
		return nil, errors.New("the Talos CA contains no certificate")
	}
	return &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{pair}, MinVersion: tls.VersionTLS12, Time: c.Now}, nil
}

func dial(address string, secured bool, t *tls.Config, connect Dialer) (*Client, error) {
	a, err := cloudv1.ParseMachineAddress(address)
	if err != nil {
		return nil, fmt.Errorf("machine address %q: %w", address, err)
	}
	return newClient(a.String(), secured, t, connect)
}

// newClient returns a client for an address of the form "host:port".
func newClient(address string, secured bool, t *tls.Config, connect Dialer) (*Client, error) {
	c := &Client{address: address, secured: secured, last: &lastError{}}
	var err error
	c.conn, err = grpc.NewClient("passthrough:///"+c.address,
		grpc.WithTransportCredentials(recordingCredentials(t, c.last, &c.expiry)),
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			conn, err := connect(ctx, "tcp", address)
			c.last.set(err)
			return conn, err
		}),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 500 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: 5 * time.Second},
			MinConnectTimeout: ConnectTimeout,
		}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(constants.GRPCMaxMessageSize)),
		grpc.WithUnaryInterceptor(checkConfigSize),
		grpc.WithStreamInterceptor(checkStreamedConfigSize),
		// To size the windows dynamically, gRPC would follow each response with a ping.
		grpc.WithStaticStreamWindowSize(receiveWindow),
		grpc.WithStaticConnWindowSize(receiveWindow),
		grpc.WithDisableServiceConfig(),
	)
	if err != nil {
		return nil, fmt.Errorf("machine address %q: %w", address, err)
	}
	c.machine = machinepb.NewMachineServiceClient(c.conn)
	c.cosi = state.WrapCore(cosiclient.NewAdapter(cosiv1alpha1.NewStateClient(c.conn), cosiclient.WithDisableWatchRetry()))
	return c, nil
}

// Secured reports whether the client is for a configured machine, not one in maintenance mode.
func (c *Client) Secured() bool { return c.secured }

// CertificateExpiry returns when the certificate expires that the machine presented on the latest
// connection. It returns the zero time until the client has connected.
func (c *Client) CertificateExpiry() time.Time {
	if expiry := c.expiry.Load(); expiry != nil {
		return *expiry
	}
	return time.Time{}
}

// Close cancels all calls and closes the connection. It is idempotent.
func (c *Client) Close() {
	// Close fails only if the connection is already closed.
	_ = c.conn.Close()
}
