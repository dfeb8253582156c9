package membership

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"net/url"
	"os"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/pki"
)

// Request describes a host that joins.
type Request struct {
	Name, Token string
	// Registration's address defaults to the source address of the route to the server.
	Registration atlasv1.Registration
	// CAFile or Fingerprint verifies the server; see [metal.NewRegion].
	CAFile, Fingerprint string
	// VMs and Volumes count those on the host. If there are any, only Force lets the host join another
	// region, or under another name.
	VMs, Volumes int
	Force        bool
}

// Join registers the host with the server and stores its credentials. If it fails or is interrupted,
// it can be repeated with the same token.
func (d Dir) Join(ctx context.Context, r Request) (*Membership, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	m := &Membership{Name: r.Name, Registration: r.Registration, Fingerprint: r.Fingerprint, CustomCA: r.CAFile != ""}
	region, err := metal.NewRegion(r.Registration.ServerURL, r.CAFile, r.Fingerprint, func(current string) { m.Fingerprint = current })
	if err != nil {
		return nil, err
	}
	m.Registration.ServerURL = region.URL.String()
	old, err := d.Load()
	if err != nil {
		return nil, err
	}
	switch {
	case old == nil:
		err = r.refuse("were not created through " + m.Registration.ServerURL)
	case old.Name != m.Name || old.Registration.ServerURL != m.Registration.ServerURL:
		err = r.refuse(fmt.Sprintf("belong to host %s of %s", old.Name, old.Registration.ServerURL))
	}
	if err != nil {
		return nil, err
	}
	if !m.Registration.Address.IsValid() {
		if m.Registration.Address, err = sourceAddress(ctx, region.URL); err != nil {
			return nil, fmt.Errorf("find the route to %s: %w; check --server, or set --address", region.URL, err)
		}
	}
	key, err := d.ensureKey()
	if err != nil {
		return nil, fmt.Errorf("load or create the host key: %w", err)
	}
	csr, err := pki.NewCSR(m.Name, key)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", d.Files().Key, err)
	}
	issued, err := region.Join(ctx, atlasv1.JoinRequest{Token: r.Token, CSR: string(csr), Registration: m.Registration})
	if err != nil {
		return nil, fmt.Errorf("join %s as %s: %w%s", region.URL, m.Name, err, trustHint(err))
	}
	offered, err := parseIssued(issued, key)
	if err != nil {
		return nil, err
	}
	if err := d.checkJoinedCA(r, offered); err != nil {
		return nil, err
	}
	return m, d.save(m, offered, issued.Certificate, r.CAFile)
}

// checkJoinedCA returns an error unless r lets the host trust offered. Not even Force takes it back to a CA
// that has been replaced, which may have leaked.
func (d Dir) checkJoinedCA(r Request, offered trust) error {
	trusted, err := d.loadTrust()
	switch {
	case err != nil:
		return err
	case trusted.retirement(offered) != nil:
		return errRetiredCA
	case len(trusted.cas) == 0 || trusted.leadsTo(offered):
		return nil
	}
	return r.refuse("belong to an earlier installation or state of the server, which had another CA")
}

// refuse is called when joining would change the host's identity. It returns an error if the host has
// VMs or volumes, unless Force is set. whose completes the sentence "this host has VMs that ...".
func (r Request) refuse(whose string) error {
	if r.VMs+r.Volumes == 0 || r.Force {
		return nil
	}
	if r.VMs == 0 {
		return fmt.Errorf("this host has %d volume(s) that %s; drain it first, or repeat the command with --force: "+
			"they are kept, and a server that has no record of them can adopt them", r.Volumes, whose)
	}
	return fmt.Errorf(`this host has %d VM(s) that %s (see "metald vm list"); delete or migrate them first, or repeat the command `+
		"with --force: they keep running, and a server that has no record of them can adopt them", r.VMs, whose)
}

// trustHint returns the remedy if err is a failure to verify the server.
func trustHint(err error) string {
	var (
		untrusted *tls.CertificateVerificationError
		mismatch  *metal.FingerprintError
	)
	switch {
	case errors.As(err, &untrusted):
		return `; set --fingerprint as printed by "freehold create host-token", or --certificate-authority`
	case errors.As(err, &mismatch):
		return "; check --server and --fingerprint"
	}
	return ""
}

// sourceAddress returns this host's address on the route to server, preferring IPv4. It sends
// nothing to the server.
func sourceAddress(ctx context.Context, server *url.URL) (netip.Addr, error) {
	var dialer net.Dialer
	address := net.JoinHostPort(server.Hostname(), cmp.Or(server.Port(), "443"))
	conn, err := dialer.DialContext(ctx, "udp4", address)
	if err != nil {
		conn, err = dialer.DialContext(ctx, "udp", address)
	}
	if err != nil {
		return netip.Addr{}, err
	}
	defer func() { _ = conn.Close() }()
	local := conn.LocalAddr().(*net.UDPAddr)
	return local.AddrPort().Addr().Unmap(), nil
}

// ensureKey returns the host's key. A new key is stored before the server sees its public key.
func (d Dir) ensureKey() ([]byte, error) {
	key, err := os.ReadFile(d.Files().Key)
	if !errors.Is(err, fs.ErrNotExist) {
		return key, err
	}
	if err := os.MkdirAll(string(d), 0o700); err != nil {
		return nil, err
	}
	if key, err = pki.NewKey(); err != nil {
		return nil, err
	}
	return key, atomicfile.Write(d.Files().Key, key, 0o600)
}

func (d Dir) save(m *Membership, offered trust, certificate, caFile string) error {
	if caFile != "" {
		ca, err := os.ReadFile(caFile)
		if err != nil {
			return fmt.Errorf("read the server's CA: %w", err)
		}
		if err := atomicfile.Write(d.path(serverCAFile), ca, 0o600); err != nil {
			return fmt.Errorf("save the server's CA: %w", err)
		}
	}
	if err := d.saveCredentials(offered, certificate); err != nil {
		return err
	}
	return d.saveRecord(m)
}

func (d Dir) saveRecord(m *Membership) error {
	record, err := json.MarshalIndent(m, "", "  ")
	if err != nil {
		return fmt.Errorf("encode membership: %w", err)
	}
	if err := atomicfile.Write(d.RecordPath(), append(record, '\n'), 0o600); err != nil {
		return fmt.Errorf("save membership: %w", err)
	}
	return nil
}
