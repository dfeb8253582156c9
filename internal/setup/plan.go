package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"

	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/publishers"
	"freehold.dev/freehold/internal/metal/membership"
)

// plan is what was detected and answered.
type plan struct {
	account  account
	network  network
	settings serverSettings
	dataDir  string
	// newServer is set if the server has no database yet.
	newServer bool
	// serverChanges and hostChanges are the settings to write.
	serverChanges, hostChanges map[string]any
	// password is the one from standard input.
	password string

	address  address
	port     uint16
	hostName string
	// membership is nil unless the host has already joined this server.
	membership *membership.Membership
	// addressRange is empty if the question depends on the pools of an existing server.
	addressRange string
}

func (p *plan) serverURL() string {
	return "https://" + netip.AddrPortFrom(p.address.Addr(), p.port).String()
}

// fingerprint identifies the server's key. It is read from the disk, so that another program on the
// server's port cannot obtain the password.
func (p *plan) fingerprint() (string, error) {
	data, err := os.ReadFile(filepath.Join(p.dataDir, "tls.crt"))
	if err != nil {
		return "", fmt.Errorf("read the server's certificate: %w", err)
	}
	certificate, err := pki.ParseCertificate(data)
	if err != nil {
		return "", fmt.Errorf("parse the server's certificate: %w", err)
	}
	return pki.Fingerprint(certificate), nil
}

// plan inspects the machine and asks the questions. It changes nothing.
func (in *installer) plan(ctx context.Context) (*plan, error) {
	n, err := readNetwork()
	if err != nil {
		return nil, err
	}
	p := &plan{network: n, serverChanges: map[string]any{}, hostChanges: map[string]any{}}
	for _, step := range []func(context.Context, *plan) error{in.planServer, in.planLogin, in.planHost, in.planEndpoint, in.planPool} {
		if err := step(ctx, p); err != nil {
			return nil, err
		}
	}
	for name := range p.serverChanges {
		if p.settings.env[name] != "" {
			return nil, fmt.Errorf("cannot change the setting %s, because %s overrides it; change it there", name, serverEnvFile)
		}
	}
	return p, nil
}

func (in *installer) planServer(ctx context.Context, p *plan) (err error) {
	if err := in.requireService(ctx, serverService); err != nil {
		return err
	}
	if p.settings, err = readServerSettings(); err != nil {
		return err
	}
	// Clients reach such servers at a URL, or trust them through a CA, that cannot be detected.
	for _, name := range []string{"database-url", "tls-cert", "plain-http"} {
		value := p.settings.get(name)
		if value != "" && value != "false" {
			return fmt.Errorf("a server with the setting %s has to be set up by hand: run 'systemctl enable --now freehold', "+
				"'freehold login URL' and 'freehold create host-token'", name)
		}
	}
	p.dataDir = p.settings.get("data")
	if !filepath.IsAbs(p.dataDir) {
		return fmt.Errorf("the setting data in %s must be an absolute path", serverSettingsFile)
	}
	_, err = os.Stat(filepath.Join(p.dataDir, "freehold.db"))
	p.newServer = errors.Is(err, fs.ErrNotExist)

	if in.imageMirror != "" && in.imageMirror != p.settings.get("image-mirror") {
		if err := publishers.Mirror(in.imageMirror).Validate(); err != nil {
			return fmt.Errorf("--image-mirror %w", err)
		}
		p.serverChanges["image-mirror"] = in.imageMirror
	}
	if !p.newServer || p.settings.get("mesh-prefix") != "" {
		return nil
	}
	mesh, err := p.network.freeMesh()
	if err != nil {
		return err
	}
	if mesh != addresses.DefaultMesh {
		in.report("ok", "VM mesh", "%s, because your network uses a part of %s", mesh, addresses.DefaultMesh)
		p.serverChanges["mesh-prefix"] = mesh.String()
	}
	return nil
}

// planEndpoint chooses the address and port of the server's URL.
func (in *installer) planEndpoint(ctx context.Context, p *plan) error {
	listen := cmp.Or(p.settings.get("listen"), ":8080")
	configured, err := net.ResolveTCPAddr("tcp", listen)
	if err != nil || configured.Port == 0 {
		return fmt.Errorf("the server's setting listen is %q, but must be [ADDRESS]:PORT", listen)
	}
	bound := configured.AddrPort().Addr().Unmap()
	if bound.IsUnspecified() {
		bound = netip.Addr{}
	}
	if err := in.chooseAddress(ctx, p, bound); err != nil {
		return err
	}
	if bound.IsValid() && bound != p.address.Addr() {
		return fmt.Errorf("the server listens only on %s, but hosts and VMs need it on %s; change listen in %s", bound, p.address.Addr(), serverSettingsFile)
	}
	if p.address.leased {
		in.report("warn", "address", "%s is from DHCP; reserve it in your router, because hosts and clients depend on it", p.address.Addr())
	} else {
		in.report("ok", "address", "%s", p.address.Addr())
	}

	p.port = configured.AddrPort().Port()
	if p.newServer {
		return in.choosePort(ctx, p, *configured)
	}
	if in.port != 0 && in.port != p.port {
		return fmt.Errorf("--port: the server's hosts and nodes expect it on port %d; to move it anyway, change listen in %s and restart it", p.port, serverSettingsFile)
	}
	return nil
}

// chooseAddress sets p.address. bound is the only address on which the server listens, if there is one.
func (in *installer) chooseAddress(ctx context.Context, p *plan, bound netip.Addr) (err error) {
	if len(p.network.addresses) == 0 {
		return errors.New("this machine has no IPv4 address; connect it to a network")
	}
	if in.address.IsValid() {
		if p.address, err = p.network.find(in.address); err != nil {
			return fmt.Errorf("--address: %w", err)
		}
		return nil
	}
	first := p.network.addresses[0]
	candidates := []netip.Addr{bound}
	if p.membership != nil {
		candidates = append(candidates, p.membership.Registration.Address)
	}
	// While the uplink is down, the only address may be that of a bridge or a VPN. A server must not move there.
	onlyChoice := len(p.network.addresses) == 1 && p.membership == nil
	if first.uplink || onlyChoice {
		candidates = append(candidates, first.Addr())
	}
	for _, candidate := range candidates {
		if p.address, err = p.network.find(candidate); err == nil {
			return nil
		}
	}
	return in.ask(ctx, question{
		reason: "This machine has no default route to choose its address by.",
		prompt: "Address at which others reach it", suggestion: first.Addr().String(), flag: "address",
		accept: func(answer string) error {
			ip, err := netip.ParseAddr(answer)
			if err != nil {
				return fmt.Errorf("%q is not an IP address", answer)
			}
			p.address, err = p.network.find(ip)
			return err
		},
	})
}

// choosePort sets p.port to a free port, which is that of listen if possible.
func (in *installer) choosePort(ctx context.Context, p *plan, listen net.TCPAddr) error {
	use := func(port uint16) error {
		listen.Port = int(port)
		changed := port != p.port
		if changed && port < 1024 {
			return errors.New("the server does not run as root, so its port must be at least 1024")
		}
		listener, err := net.ListenTCP("tcp", &listen)
		if err != nil {
			return err
		}
		if changed {
			p.port = port
			p.serverChanges["listen"] = listen.String()
		}
		return listener.Close()
	}
	err := use(cmp.Or(in.port, p.port))
	if err == nil {
		return nil
	}
	if in.port != 0 {
		return fmt.Errorf("--port: %w", err)
	}
	return in.ask(ctx, question{
		reason: fmt.Sprintf("The server cannot use its usual port: %v.", err),
		prompt: "Port of the server", suggestion: "8443", flag: "port",
		accept: func(answer string) error {
			port, err := strconv.ParseUint(answer, 10, 16)
			if err != nil {
				return fmt.Errorf("%q is not a port number", answer)
			}
			return use(uint16(port))
		},
	})
}
