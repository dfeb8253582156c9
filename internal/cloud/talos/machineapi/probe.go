package machineapi

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"slices"
)

// machineMode is the result of a probe.
type machineMode int

const (
	// modeMaintenance means that the machine has no configuration.
	modeMaintenance machineMode = iota
	// modeMember means that the machine's certificate is signed by the cluster's CA.
	modeMember
	// modeForeign means that the machine is configured for another cluster.
	modeForeign
)

// probe determines the mode of the machine at address from its certificate, and from whether it
// accepts a client without one. It sends no credentials, and fails if the machine is unreachable.
func (t *Target) probe(ctx context.Context, address string) (machineMode, error) {
	ctx, cancel := context.WithTimeout(ctx, ConnectTimeout)
	defer cancel()
	raw, err := t.dialer(ctx, "tcp", address)
	if err != nil {
		return 0, err
	}
	defer raw.Close()

	// Capture the chain in a callback, because a TLS 1.2 handshake with a configured machine fails.
	var chain []*x509.Certificate
	config := maintenanceTLS()
	config.NextProtos = []string{"h2"}
	config.VerifyConnection = func(s tls.ConnectionState) error {
		chain = s.PeerCertificates
		return nil
	}
	conn := tls.Client(raw, config)
	err = conn.HandshakeContext(ctx)
	if t.signedByClusterCA(chain) {
		return modeMember, nil
	}
	if err == nil {
		// In TLS 1.3, a rejection arrives after the handshake; see recordingTLS.
		_, err = awaitFirstByte(ctx, conn)
	}
	switch {
	case err == nil:
		return modeMaintenance, nil
	case isAlert(err):
		return modeForeign, nil
	case ctx.Err() != nil:
		return 0, fmt.Errorf("connected, but no response within %s", ConnectTimeout)
	}
	return 0, fmt.Errorf("TLS handshake: %w", err)
}

// signedByClusterCA reports whether the cluster's CA signed the first certificate of chain. It ignores
// names and dates, because a machine with a wrong clock still belongs to its cluster.
func (t *Target) signedByClusterCA(chain []*x509.Certificate) bool {
	return len(chain) > 0 && slices.ContainsFunc(t.cas, func(ca *x509.Certificate) bool {
		return chain[0].CheckSignatureFrom(ca) == nil
	})
}
