package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"sigs.k8s.io/yaml"

	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/kernel/pki"
	configuration "freehold.dev/freehold/internal/settings"
)

const envPrefix = "FREEHOLD_"

// defaultData is the data folder of a server.
const defaultData = "/var/lib/freehold"

// settings of a plane. Each comes from its flag, else from FREEHOLD_<NAME>, else from the file named by --config,
// else from the flag's default.
type settings struct {
	Data           string        `koanf:"data"`
	Listen         string        `koanf:"listen"`
	TLSCert        string        `koanf:"tls-cert"`
	TLSKey         string        `koanf:"tls-key"`
	PlainHTTP      bool          `koanf:"plain-http"`
	Tofu           string        `koanf:"tofu"`
	ProviderMirror string        `koanf:"provider-mirror"`
	ProviderConfig string        `koanf:"provider-defaults"`
	AdminPassword  string        `koanf:"admin-password"`
	ApplyDebounce  time.Duration `koanf:"apply-debounce"`
	ApplyDeadline  time.Duration `koanf:"apply-deadline"`
	ApplyParallel  int           `koanf:"apply-parallel"`
	UnreachableFor time.Duration `koanf:"unreachable-after"`
	ChangeSettle   time.Duration `koanf:"change-settle"`
	NATSListen     string        `koanf:"nats-listen"`
	NATSURL        string        `koanf:"nats-url"`
	NATSCreds      string        `koanf:"nats-creds"`
	NATSCA         string        `koanf:"nats-ca"`
	LogLevel       string        `koanf:"log-level"`
	Machines       int           `koanf:"machines"`
	MachineTiming  string        `koanf:"machine-timing"`
}

// planeFlags are the flags that the server and its sandbox share, which differ in what they log by default.
func planeFlags(f *pflag.FlagSet, logLevel string) {
	f.String("config", "", "a YAML file with these settings by their names")
	f.String("tofu", "", "path to OpenTofu 1.9 or later (default: the one on PATH, else the one that make built)")
	f.String("provider-mirror", "", "a folder with the providers for OpenTofu that clouds need, for want of a way to the registry")
	f.String("provider-defaults", "", "a YAML file with defaults for the providerConfig of node groups, by provider class")
	f.Duration("apply-debounce", 2*time.Second, "how long a tenant's declarations have to be quiet before they are applied")
	f.Duration("apply-deadline", 30*time.Minute, "how long one run of OpenTofu may take")
	f.Int("apply-parallel", 0, "how many runs of OpenTofu may go on at once (default: by the number of cores)")
	f.Duration("unreachable-after", time.Minute, "how long a machine may be away before it is not counted on any more")
	f.Duration("change-settle", 0, "how long a changed machine has to do well before the next one is changed (default: 5s, 30s where Kubernetes' control plane changes, 1s for simulated machines)")
	f.String("nats-listen", "127.0.0.1:4222", `where others follow the plane's changes by NATS, or "off"`)
	f.String("nats-url", "", "publish the changes on this NATS cluster instead of serving them")
	f.String("nats-creds", "", "the credentials file for that cluster")
	f.String("nats-ca", "", "a PEM file with the authorities to trust for that cluster")
	f.String("log-level", logLevel, "debug, info, warn or error")
}

func loadSettings(cmd *cobra.Command) (settings, error) {
	var s settings
	if err := configuration.Load(cmd, envPrefix, &s); err != nil {
		return settings{}, err
	}
	return s, s.check()
}

func (s *settings) check() error {
	switch {
	case s.Data == "":
		return errors.New("--data: a folder is needed")
	case (s.TLSCert == "") != (s.TLSKey == ""):
		return errors.New("--tls-cert and --tls-key go together")
	case s.PlainHTTP && s.TLSCert != "":
		return errors.New("--plain-http serves no certificate: leave out --tls-cert and --tls-key, or --plain-http")
	case s.ApplyDebounce < 0 || s.ApplyDeadline <= 0 || s.UnreachableFor <= 0:
		return errors.New("--apply-debounce cannot be negative, --apply-deadline and --unreachable-after have to be positive")
	case s.ChangeSettle < 0:
		return errors.New("--change-settle cannot be negative")
	case s.ApplyParallel < 0:
		return errors.New("--apply-parallel cannot be negative")
	}
	_, err := s.logger()
	return err
}

func (s *settings) logger() (*slog.Logger, error) { return configuration.Logger(s.LogLevel) }

// modules are the provider modules, with the operator's defaults.
func (s *settings) modules() (*provider.Registry, error) {
	if s.ProviderConfig == "" {
		return provider.Default(), nil
	}
	raw, err := os.ReadFile(s.ProviderConfig)
	if err != nil {
		return nil, fmt.Errorf("--provider-defaults: %w", err)
	}
	var defaults map[string]json.RawMessage
	if raw, err = yaml.YAMLToJSON(raw); err == nil {
		err = json.Unmarshal(raw, &defaults)
	}
	if err != nil {
		return nil, fmt.Errorf("--provider-defaults: %s has to name a provider class and below it fields of its providerConfig: %w", s.ProviderConfig, err)
	}
	r, err := provider.WithDefaults(defaults)
	if err != nil {
		return nil, fmt.Errorf("--provider-defaults: %s: %w", s.ProviderConfig, err)
	}
	return r, nil
}

// certificate that the API is served with: the given one, or one that the server makes for itself; nil for plain HTTP.
func (s *settings) certificate(logger *slog.Logger) (*pki.Serving, error) {
	switch {
	case s.PlainHTTP:
		return nil, nil
	case s.TLSCert != "":
		return pki.GivenServing(s.TLSCert, s.TLSKey, logger)
	}
	hosts := []string{"localhost", "127.0.0.1", "::1"}
	if name, err := os.Hostname(); err == nil {
		hosts = append(hosts, name)
	}
	if host, _, err := net.SplitHostPort(s.Listen); err == nil && host != "" && !slices.Contains(hosts, host) {
		if ip := net.ParseIP(host); ip == nil || !ip.IsUnspecified() {
			hosts = append(hosts, host)
		}
	}
	return pki.SelfSignedServing(s.Data, hosts, logger, time.Now)
}

func (s *settings) database() string  { return filepath.Join(s.Data, databaseName) }
func (s *settings) rootKey() string   { return filepath.Join(s.Data, "root.key") }
func (s *settings) runs() string      { return filepath.Join(s.Data, "tofu") }
func (s *settings) machines() string  { return filepath.Join(s.Data, "machines") }
func (s *settings) nats() string      { return filepath.Join(s.Data, "nats") }
func (s *settings) localNode() string { return filepath.Join(s.Data, "node") }
