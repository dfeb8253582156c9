package talosim

import (
	"crypto/tls"
	stdx509 "crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"time"

	"github.com/siderolabs/crypto/x509"
	"github.com/siderolabs/talos/pkg/machinery/config"
	configdoc "github.com/siderolabs/talos/pkg/machinery/config/config"
)

// certificateTTL is the lifetime of server certificates.
const certificateTTL = 24 * time.Hour

var errNoTrustd = errors.New("no trustd is available to sign the certificate")

// maintenanceTLS returns a TLS config with a throwaway CA and no client authentication.
func maintenanceTLS(m *Machine) (*tls.Config, error) {
	now := m.now()
	ca, err := x509.NewSelfSignedCertificateAuthority(x509.NotBefore(now.Add(-time.Minute)), x509.NotAfter(now.Add(certificateTTL)), x509.Organization("talos"))
	if err != nil {
		return nil, fmt.Errorf("create maintenance CA: %w", err)
	}
	cert, err := serverCertificate(x509.NewCertificateAndKeyFromCertificateAuthority(ca), now, "maintenance-service.talos.dev",
		[]string{"maintenance-service.talos.dev"}, []net.IP{m.Address().AsSlice()})
	if err != nil {
		return nil, err
	}
	return &tls.Config{MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{*cert}, NextProtos: []string{"h2"}}, nil
}

func serverCertificate(
	ca *x509.PEMEncodedCertificateAndKey, now time.Time, name string, dns []string, ips []net.IP, opts ...x509.Option,
) (*tls.Certificate, error) {
	issuer, err := x509.NewCertificateAuthorityFromCertificateAndKey(ca)
	if err != nil {
		return nil, fmt.Errorf("load the CA for %s: %w", name, err)
	}
	pair, err := x509.NewKeyPair(issuer, append([]x509.Option{
		x509.CommonName(name), x509.DNSNames(dns), x509.IPAddresses(ips),
		x509.NotBefore(now.Add(-time.Minute)), x509.NotAfter(now.Add(certificateTTL)),
		x509.KeyUsage(stdx509.KeyUsageDigitalSignature),
		x509.ExtKeyUsage([]stdx509.ExtKeyUsage{stdx509.ExtKeyUsageServerAuth}),
	}, opts...)...)
	if err != nil {
		return nil, fmt.Errorf("issue a certificate for %s: %w", name, err)
	}
	return pair.Certificate, nil
}

// certificateCache reissues a certificate after a change of the config or the address, or at half of
// its lifetime. If that fails, it keeps serving the old certificate.
type certificateCache struct {
	issue func(cfg config.Provider) (*tls.Certificate, error)

	mu       sync.Mutex
	rev      int
	addr     netip.Addr
	issuedAt time.Time
	cert     *tls.Certificate
}

func (c *certificateCache) get(s *session) (*tls.Certificate, error) {
	cfg, rev := s.config()
	addr := s.m.Address()
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.cert != nil && c.rev == rev && c.addr == addr && s.m.now().Before(c.issuedAt.Add(certificateTTL/2)) {
		return c.cert, nil
	}
	cert, err := c.issue(cfg)
	if err != nil {
		if c.cert != nil {
			return c.cert, nil
		}
		return nil, err
	}
	c.cert = cert
	c.rev = rev
	c.addr = addr
	c.issuedAt = s.m.now()
	return cert, nil
}

func certPool(issuing *x509.PEMEncodedCertificateAndKey, accepted []*x509.PEMEncodedCertificate) *stdx509.CertPool {
	p := stdx509.NewCertPool()
	p.AppendCertsFromPEM(issuing.Crt)
	for _, ca := range accepted {
		p.AppendCertsFromPEM(ca.Crt)
	}
	return p
}

// apidIdentity is the certificate of the machine API, and the CAs whose clients it accepts.
type apidIdentity struct {
	inputs   string // see apidInputs
	issuedAt time.Time
	cert     *tls.Certificate
	// issuer is the security section that the identity came from: a control plane's own, and for a
	// worker that of the trustd that signed its certificate.
	issuer configdoc.Security
}

// apidInputs describes everything whose change makes Talos renew the identity.
func (s *session) apidInputs(security configdoc.Security) string {
	inputs := fmt.Sprint(string(security.IssuingCA().Crt), security.Token(), security.CertSANs(), s.m.Address(), s.nodename())
	for _, ca := range security.AcceptedCAs() {
		inputs += string(ca.Crt)
	}
	return inputs
}

// renewAPID returns the identity of the machine API, after renewing it if its inputs have changed or
// half of its lifetime is over. If that fails, the old one stays in use. It returns errNoTrustd if a
// worker cannot get its first certificate yet.
func (s *session) renewAPID() (apidIdentity, error) {
	s.identityMu.Lock()
	defer s.identityMu.Unlock()
	cfg, _ := s.config()
	own := cfg.Machine().Security()
	if s.identity.cert == nil {
		s.bootKubernetesCA = kubernetesCA(cfg)
	}
	next := apidIdentity{inputs: s.apidInputs(own), issuedAt: s.m.now(), issuer: own}
	if next.inputs == s.identity.inputs && next.issuedAt.Before(s.identity.issuedAt.Add(certificateTTL/2)) {
		return s.identity, nil
	}
	var err error
	if !cfg.Machine().Type().IsControlPlane() {
		next.issuer, err = s.findTrustd(cfg)
	}
	if err == nil {
		name := s.nodename()
		dns, ips := splitSANs(own.CertSANs())
		ips = append(ips, s.m.Address().AsSlice(), net.IPv4(127, 0, 0, 1))
		next.cert, err = serverCertificate(next.issuer.IssuingCA(), next.issuedAt, name, append(dns, name), ips)
	}
	if err == nil {
		s.identity = next
	}
	if s.identity.cert == nil {
		return apidIdentity{}, err
	}
	return s.identity, nil
}

// apidTLS returns the mutual TLS config of the machine API, or the error of [session.renewAPID].
func (s *session) apidTLS() (*tls.Config, error) {
	if _, err := s.renewAPID(); err != nil {
		return nil, err
	}
	return &tls.Config{
		MinVersion: tls.VersionTLS13,
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
			identity, err := s.renewAPID()
			if err != nil {
				return nil, err
			}
			return &tls.Config{
				MinVersion:   tls.VersionTLS13,
				Certificates: []tls.Certificate{*identity.cert},
				ClientAuth:   tls.RequireAndVerifyClientCert,
				ClientCAs:    certPool(identity.issuer.IssuingCA(), identity.issuer.AcceptedCAs()),
				Time:         s.m.now,
				NextProtos:   []string{"h2"},
			}, nil
		},
	}, nil
}

// findTrustd returns the security section of a reachable control plane that has the worker's token, and
// whose CA the worker accepts. The caller must hold s.identityMu.
func (s *session) findTrustd(cfg config.Provider) (configdoc.Security, error) {
	// Talos learns the addresses from cluster discovery, and from Kubernetes with the credentials that it booted with.
	knowsAddresses := cfg.Cluster().Discovery().Enabled() || kubernetesCA(cfg) == s.bootKubernetesCA
	if !s.m.online() || !knowsAddresses {
		return nil, errNoTrustd
	}
	worker := cfg.Machine().Security()
	for _, v := range s.cluster.views() {
		if v.online && v.trustd != nil && v.trustd.Token() == worker.Token() && trusts(worker.IssuingCA(), worker.AcceptedCAs(), v.trustd.IssuingCA().Crt) {
			return v.trustd, nil
		}
	}
	return nil, errNoTrustd
}

// kubernetesCA returns the PEM certificate of the issuing Kubernetes CA in cfg, or "".
func kubernetesCA(cfg config.Provider) string {
	if ca := cfg.Cluster().IssuingCA(); ca != nil {
		return string(ca.Crt)
	}
	return ""
}

// trustsPeer reports whether the machine APIs of s and peer accept each other's CA.
func (s *session) trustsPeer(peer *session) bool {
	ours, errOurs := s.renewAPID()
	theirs, errTheirs := peer.renewAPID()
	accepts := func(a, b configdoc.Security) bool { return trusts(a.IssuingCA(), a.AcceptedCAs(), b.IssuingCA().Crt) }
	return errOurs == nil && errTheirs == nil && accepts(ours.issuer, theirs.issuer) && accepts(theirs.issuer, ours.issuer)
}

// kubeCertificate issues the serving certificate of the Kubernetes API.
func (s *session) kubeCertificate(cfg config.Provider) (*tls.Certificate, error) {
	cluster := cfg.Cluster()
	if cluster.IssuingCA() == nil || len(cluster.IssuingCA().Key) == 0 {
		return nil, errors.New("machine config has no Kubernetes CA")
	}
	name := s.nodename()
	domain := cluster.Network().DNSDomain()
	dns, ips := splitSANs(append(cluster.CertSANs(), cluster.Endpoint().Hostname()))
	dns = append(dns, name, "kubernetes", "kubernetes.default", "kubernetes.default.svc", "kubernetes.default.svc."+domain, "localhost")
	ips = append(ips, s.m.Address().AsSlice(), net.IPv4(127, 0, 0, 1))
	service, err := cluster.Network().APIServerIPs()
	if err != nil {
		return nil, fmt.Errorf("derive the API server's service addresses: %w", err)
	}
	for _, ip := range service {
		ips = append(ips, ip.AsSlice())
	}
	return serverCertificate(cluster.IssuingCA(), s.m.now(), "kube-apiserver", dns, ips, x509.Organization("kube-master"))
}

func splitSANs(list []string) (dns []string, ips []net.IP) {
	for _, s := range list {
		if ip := net.ParseIP(s); ip != nil {
			ips = append(ips, ip)
		} else if s != "" {
			dns = append(dns, s)
		}
	}
	return dns, ips
}

// config returns the active config and its revision, which increases with every change.
func (s *session) config() (config.Provider, int) {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	return s.cfg, s.cfgRev
}
