// Package sandbox runs a server together with simulated machines, a local stream node and,
// optionally, VM hosts and a Ceph cluster.
package sandbox

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/config"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/settings"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/talosim"
)

// The sandbox issues its own API token, so that its user does not have to log in.
const (
	devContext  = "dev"
	devToken    = "freehold-dev"
	devUser     = "admin"
	devTokenTTL = 30 * 24 * time.Hour
)

// Config configures a sandbox. The koanf tags are the names of the flags of "freehold dev".
type Config struct {
	Server        server.Config `koanf:",squash"`
	Machines      int           `koanf:"machines"`
	MachineTiming string        `koanf:"machine-timing"`
	MachineTalos  string        `koanf:"machine-talos"`
	Hosts         int           `koanf:"hosts"`
	Ceph          bool          `koanf:"ceph"`
	Guest         string        `koanf:"guest"`
	TalosimGuest  string        `koanf:"talosim-guest"`
}

type sandbox struct {
	*server.Server
	config server.Config
	client *client.Client
}

// Run runs a sandbox until ctx is canceled. It saves the client context "dev", then writes the
// ready line and the console's login to out.
func Run(ctx context.Context, c Config, out io.Writer) error {
	if c.Machines < 0 || c.Machines > 500 {
		return errors.New("--machines must be between 0 and 500")
	}
	if c.Hosts < 0 || c.Hosts > maxHosts {
		return fmt.Errorf("--hosts must be between 0 and %d", maxHosts)
	}
	if c.Ceph && c.Hosts == 0 {
		return errors.New("--ceph requires VM hosts; add --hosts 3")
	}
	// "freehold dev" has no flags for these settings. Ignore values from the environment, which may
	// belong to a production installation.
	c.Server.DatabaseURL = ""
	c.Server.RootKey = ""
	c.Server.RootKeyFile = ""
	c.Server.BackupInterval = 0
	if err := c.Server.Validate(); err != nil {
		return err
	}
	if err := c.Server.Data.CheckVersion(); err != nil {
		return err
	}
	var hosts *region
	if c.Hosts > 0 {
		var err error
		if hosts, err = newRegion(&c); err != nil {
			return err
		}
	}
	c.Server.PlainHTTP = true
	c.Server.TLSCert = ""
	c.Server.TLSKey = ""
	if c.Server.ChangeSettle == 0 && c.Machines+c.Hosts > 0 {
		c.Server.ChangeSettle = time.Second // Simulated machines react immediately.
	}
	var password string
	if c.Server.AdminPassword == "" {
		password = savedPassword(c.Server.Data)
		c.Server.AdminPassword = password
	}
	sim, err := startMachines(c)
	if err != nil {
		return err
	}
	defer sim.Close()
	return server.Run(ctx, c.Server, func(ctx context.Context, running *server.Server) error {
		s := &sandbox{Server: running, config: c.Server}
		path, err := config.Path(os.Getenv)
		if err != nil {
			return err
		}
		previous := savedContext(path)
		token, err := s.register(ctx, sim, path, previous)
		if err != nil {
			return err
		}
		login, err := s.consoleLogin(ctx, password)
		if err != nil {
			return err
		}
		fields := []string{fmt.Sprintf("machines=%d", len(sim.Machines())), "node=" + localNode}
		ready := func(ctx context.Context) error {
			if err := s.PrintReady(out, fields...); err != nil {
				return err
			}
			if _, err := fmt.Fprintf(out, "%s\n%s\n", login, s.notices(previous)); err != nil {
				return err
			}
			return s.runLocalNode(ctx, token)
		}
		if hosts == nil {
			return ready(ctx)
		}
		fields = append(fields, fmt.Sprintf("hosts=%d", c.Hosts))
		return hosts.run(ctx, s, ready)
	})
}

// DefaultDataDir returns the sandbox's directory under XDG_DATA_HOME.
func DefaultDataDir() string {
	base := os.Getenv("XDG_DATA_HOME")
	if base == "" {
		home, err := os.UserHomeDir()
		if err != nil {
			return "freehold-dev"
		}
		base = filepath.Join(home, ".local", "share")
	}
	return filepath.Join(base, "freehold-dev")
}

// startMachines starts the existing simulated machines and adds more, up to c.Machines.
func startMachines(c Config) (*talosim.Sim, error) {
	if err := talos.CheckTalosVersion(c.MachineTalos); err != nil && c.MachineTalos != "" {
		return nil, fmt.Errorf("--machine-talos: %w", err)
	}
	timing, err := talosim.ParseTiming(c.MachineTiming)
	if err != nil {
		return nil, fmt.Errorf("--machine-timing: %w", err)
	}
	logger, err := settings.Logger(c.Server.LogLevel)
	if err != nil {
		return nil, err
	}
	sim, err := talosim.New(talosim.Options{Dir: c.Server.Data.Join("machines"), Logger: logger, Timing: timing})
	if errors.Is(err, syscall.EADDRINUSE) {
		return nil, fmt.Errorf("start simulated machines: %w\n  if another sandbox is using %s, stop it or choose another --data", err, c.Server.Data)
	}
	if err != nil {
		return nil, fmt.Errorf("start simulated machines: %w", err)
	}
	addresses, err := talosim.FreeAddresses(max(0, c.Machines-len(sim.Machines())))
	for _, address := range addresses {
		if err == nil {
			_, err = sim.Add(talosim.MachineSpec{Address: address, TalosVersion: c.MachineTalos})
		}
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("add a simulated machine: %w", err), sim.Close())
	}
	return sim, nil
}

// register registers the machines and the local node, and replaces the context previous in the client's
// configuration file at path. It returns the node's enrollment token.
func (s *sandbox) register(ctx context.Context, sim *talosim.Sim, path string, previous config.Context) (enrollmentToken string, err error) {
	token := s.savedToken(ctx, previous)
	if token == "" {
		if token, err = s.newToken(ctx); err != nil {
			return "", err
		}
	}
	c, err := s.newClient(token)
	if err != nil {
		return "", err
	}
	s.client = c
	for _, m := range sim.Machines() {
		machine := &cloudv1.Machine{Spec: cloudv1.MachineSpec{ManagementAddress: m.Address().String()}}
		machine.Metadata.Labels = map[string]string{"freehold.dev/sandbox": "true"}
		if _, err := client.Machines(c).Create(ctx, machine); err != nil && !client.IsConflict(err) {
			return "", fmt.Errorf("register the simulated machine %s: %w", m.Address(), err)
		}
	}
	if enrollmentToken, err = registerLocalNode(ctx, c.Hub()); err != nil {
		return "", err
	}
	return enrollmentToken, config.Save(path, config.Context{Name: devContext, Server: strings.TrimSuffix(s.URL, "/"), User: devUser, Token: token})
}

// notices returns the lines that follow the console's login. replaced is the context that the sandbox has overwritten.
func (s *sandbox) notices(replaced config.Context) string {
	if replaced.Server == "" || replaced.Server == strings.TrimSuffix(s.URL, "/") {
		return simulationNotice
	}
	const format = `The CLI's context %[1]q now leads here instead of to %[2]s. If that sandbox still runs, "freehold login %[2]s" reaches it.`
	return simulationNotice + "\n" + fmt.Sprintf(format, devContext, replaced.Server)
}

// savedContext returns the sandbox's context, or the zero value if there is none or it cannot be read.
func savedContext(path string) config.Context {
	saved, err := config.Load(path)
	if err != nil {
		return config.Context{}
	}
	dev, _ := saved.Get(devContext)
	return dev
}

// savedToken returns the token of the saved context, or "" if it is invalid or expires soon.
// Reusing it lets running commands continue across a restart of the sandbox.
func (s *sandbox) savedToken(ctx context.Context, dev config.Context) string {
	if dev.Token == "" {
		return ""
	}
	c, err := s.newClient(dev.Token)
	if err != nil {
		return ""
	}
	who, err := c.Whoami(ctx)
	if err != nil || who.User != devUser || who.Token != devToken || time.Until(who.ExpiresAt) < devTokenTTL/2 {
		return ""
	}
	return dev.Token
}

// newToken replaces the sandbox's API token.
func (s *sandbox) newToken(ctx context.Context) (string, error) {
	_, err := s.Identity.RevokeToken(ctx, resource.Request{Parent: devUser, Name: devToken})
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return "", err
	}
	created, err := s.Identity.CreateToken(ctx, resource.Request{Parent: devUser}, identityv1.APIToken{
		Metadata: meta.Metadata{Name: devToken},
		Spec:     identityv1.APITokenSpec{ExpiresAt: new(time.Now().Add(devTokenTTL))},
	})
	if errors.Is(err, store.ErrNotFound) {
		return "", fmt.Errorf("the sandbox requires the user %q, which was deleted; create it again or choose another --data", devUser)
	}
	return created.Token, err
}

func (s *sandbox) newClient(token string) (*client.Client, error) {
	return client.New(client.Config{Server: s.URL, Token: token, UserAgent: "freehold-dev/" + s.config.Version})
}
