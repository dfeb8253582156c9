package daemon

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"runtime"
	"strconv"
	"strings"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/metal/membership"
	"freehold.dev/freehold/internal/metal/network/mesh"
	"freehold.dev/freehold/internal/metal/outbound"
	"freehold.dev/freehold/internal/metal/storage"
)

// JoinConfig configures [Join]. Each tag names a flag of "metald join".
type JoinConfig struct {
	Config      `koanf:",squash"`
	Server      string `koanf:"server"`
	Token       string `koanf:"token"`
	Fingerprint string `koanf:"fingerprint"`
	CAFile      string `koanf:"certificate-authority"`
	Name        string `koanf:"name"`
	Address     string `koanf:"address"`
	Force       bool   `koanf:"force"`
}

var errTLSSettings = errors.New("a joined host gets its certificates from the server: remove the settings tls-cert, tls-key and tls-ca")

// Join adds the host to a region. [Run] then uses the credentials that it stores in the base directory.
func Join(ctx context.Context, cfg JoinConfig) (*membership.Membership, error) {
	if cfg.Server == "" || cfg.Token == "" {
		return nil, errors.New(`--server and --token are required: "freehold create host-token" prints the full command`)
	}
	if cfg.hasTLSSettings() {
		return nil, errTLSSettings
	}
	if err := cfg.validate(); err != nil {
		return nil, err
	}
	registration, err := cfg.registration()
	if err != nil {
		return nil, err
	}
	if err := baseDirFormat.Check(cfg.BaseDir); err != nil {
		return nil, err
	}
	if err := cfg.ensureBaseDir(); err != nil {
		return nil, err
	}
	if err := baseDirFormat.Ensure(cfg.BaseDir); err != nil {
		return nil, err
	}
	wireGuard, err := mesh.New(mesh.Config{BaseDir: cfg.BaseDir})
	if err != nil {
		return nil, err
	}
	registration.MeshPublicKey = wireGuard.PublicKey()
	r := membership.Request{Token: cfg.Token, Registration: registration, CAFile: cfg.CAFile, Fingerprint: cfg.Fingerprint, Force: cfg.Force}
	if r.Name, err = cfg.hostName(); err != nil {
		return nil, err
	}
	if _, err := os.Stat(databasePath(cfg.BaseDir)); err == nil {
		vms, err := ReadVMs(ctx, cfg.BaseDir, "")
		if err != nil {
			return nil, err
		}
		r.VMs = len(vms)
	}
	volumes, err := storage.Volumes{BaseDir: cfg.BaseDir}.IDs()
	if err != nil {
		return nil, err
	}
	r.Volumes = len(volumes)
	return membership.In(cfg.BaseDir).Join(ctx, r)
}

// hostName returns --name, else the name that the host last joined with, else its short host name.
func (cfg *JoinConfig) hostName() (string, error) {
	if cfg.Name != "" {
		return cfg.Name, nil
	}
	if m, _ := membership.In(cfg.BaseDir).Load(); m != nil { // a load error is reported later, when joining
		return m.Name, nil
	}
	name, err := os.Hostname()
	if err != nil {
		return "", fmt.Errorf("get the host name: %w; set --name", err)
	}
	name, _, _ = strings.Cut(strings.ToLower(name), ".")
	return name, nil
}

func (cfg *JoinConfig) registration() (r atlasv1.Registration, err error) {
	r.ServerURL = cfg.Server
	r.Architecture = runtime.GOARCH
	r.APIPort = port(cfg.Listen)
	r.CoordinationPort = port(cfg.CoordinationListen)
	r.MeshPort = cfg.MeshPort
	if r.APIPort == 0 || r.CoordinationPort == 0 || r.MeshPort == 0 {
		return r, errors.New("--listen, --coordination-listen and --mesh-port need fixed port numbers, which the server records")
	}
	if cfg.Address != "" {
		if r.Address, err = netip.ParseAddr(cfg.Address); err != nil {
			return r, fmt.Errorf("--address: %q is not an IP address", cfg.Address)
		}
	} else if bound, err := netip.ParseAddrPort(cfg.Listen); err == nil && !bound.Addr().IsUnspecified() {
		r.Address = bound.Addr()
	}
	return r, nil
}

// port returns the port number of a listen address, or 0.
func port(address string) int {
	_, text, _ := net.SplitHostPort(address)
	n, _ := strconv.Atoi(text)
	return n
}

func (cfg *Config) hasTLSSettings() bool {
	return cfg.TLSCert != "" || cfg.TLSKey != "" || cfg.TLSCA != ""
}

// applyMembership configures a host that has joined a region. It returns nil for any other host.
func (cfg *Config) applyMembership() (*membership.Membership, error) {
	dir := membership.In(cfg.BaseDir)
	m, err := dir.Load()
	if m == nil {
		return nil, err
	}
	if cfg.hasTLSSettings() {
		return nil, fmt.Errorf("%w; or, to leave the region, delete %s", errTLSSettings, dir)
	}
	files := dir.Files()
	cfg.TLSCert = files.Certificate
	cfg.TLSKey = files.Key
	cfg.TLSCA = files.CA
	// A removed host keeps a valid certificate, so a certificate alone must not be enough to pull a VM.
	cfg.RequireMigrationGrant = true
	return m, nil
}

// loadMembership applies the membership, if there is one, and sets d.server.
func (d *daemon) loadMembership(ctx context.Context) error {
	m, err := d.cfg.applyMembership()
	if m == nil {
		return err
	}
	dir := membership.In(d.cfg.BaseDir)
	region, err := dir.Connect(m)
	if err != nil {
		return fmt.Errorf("configure the connection to the server: %w", err)
	}
	d.server = outbound.Origin{URL: region.URL, TLS: dir.ServerTLS(region)}
	r := m.Registration
	portsMatch := r.APIPort == port(d.cfg.Listen) && r.CoordinationPort == port(d.cfg.CoordinationListen) && r.MeshPort == d.cfg.MeshPort
	if !portsMatch {
		d.logger.WarnContext(ctx, `the server expects this host on other ports; use these, or run "metald join" again`,
			"listen", r.APIPort, "coordination-listen", r.CoordinationPort, "mesh-port", r.MeshPort)
	}
	return nil
}
