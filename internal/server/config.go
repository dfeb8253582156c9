package server

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"sigs.k8s.io/yaml"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/pools"
	cloudapi "freehold.dev/freehold/internal/cloud/api"
	"freehold.dev/freehold/internal/cloud/provider"
	hubapi "freehold.dev/freehold/internal/hub/api"
	"freehold.dev/freehold/internal/identity/oidc"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/publishers"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/notify/delivery"
)

// Config configures a server. The koanf tags are the names of the flags, which
// "freehold server --help" documents.
type Config struct {
	Data             DataDir       `koanf:"data"`
	DatabaseURL      string        `koanf:"database-url"`
	RootKey          string        `koanf:"root-key"` // has no flag: other users can read command lines
	RootKeyFile      string        `koanf:"root-key-file"`
	Listen           string        `koanf:"listen"`
	PeerListen       string        `koanf:"peer-listen"`
	PeerAddress      string        `koanf:"peer-address"`
	TLSCert          string        `koanf:"tls-cert"`
	TLSKey           string        `koanf:"tls-key"`
	PlainHTTP        bool          `koanf:"plain-http"`
	TrustedProxies   []string      `koanf:"trusted-proxies"`
	Tofu             string        `koanf:"tofu"`
	ProviderMirror   string        `koanf:"provider-mirror"`
	ProviderDefaults string        `koanf:"provider-defaults"`
	AdminPassword    string        `koanf:"admin-password"`
	ApplyDebounce    time.Duration `koanf:"apply-debounce"`
	ApplyDeadline    time.Duration `koanf:"apply-deadline"`
	ApplyParallel    int           `koanf:"apply-parallel"`
	UnreachableAfter time.Duration `koanf:"unreachable-after"`
	MachineTimeout   time.Duration `koanf:"machine-timeout"`
	ChangeSettle     time.Duration `koanf:"change-settle"`
	MaxKubeconfigTTL time.Duration `koanf:"max-kubeconfig-ttl"`
	NATSListen       string        `koanf:"nats-listen"`
	NATSURL          string        `koanf:"nats-url"`
	NATSCreds        string        `koanf:"nats-creds"`
	NATSCA           string        `koanf:"nats-ca"`
	BlobDir          string        `koanf:"blob-dir"`
	S3URL            string        `koanf:"s3-url"`
	S3Region         string        `koanf:"s3-region"`
	S3Creds          string        `koanf:"s3-creds"`
	MeshPrefix       string        `koanf:"mesh-prefix"`
	AgentBinary      string        `koanf:"agent-binary"`
	LogLevel         string        `koanf:"log-level"`

	ImageMirror publishers.Mirror `koanf:"image-mirror"`

	BackupInterval       time.Duration `koanf:"backup-interval"`
	BackupKeep           int           `koanf:"backup-keep"`
	BackupPassphraseFile string        `koanf:"backup-passphrase-file"`

	OIDC oidc.Config `koanf:",squash"`

	// Version is the release that the server reports.
	Version string `koanf:"-"`
	Hooks   Hooks  `koanf:"-"`
}

// Hooks adapts a server to in-process tests. Production uses the zero value.
type Hooks struct {
	// Resources are served in addition to the built-in kinds.
	Resources resource.Registry
	// Listen replaces [net.Listen].
	Listen func(network, address string) (net.Listener, error)
	// Middleware wraps the HTTP handler.
	Middleware func(http.Handler) http.Handler
	// Linter replaces the linter that runs in child processes.
	Linter hubapi.Linter
	// NoCloudControllers leaves the status of tenants, node groups and machines to the test.
	NoCloudControllers bool
	// Connect replaces the mutual TLS connections to hosts.
	Connect atlas.Connect
	// OpenCeph replaces the commands that manage Ceph clusters.
	OpenCeph func(ceph.Client) pools.Cluster
	// Notify replaces the child processes that deliver notifications.
	Notify delivery.Func
	// BcryptCost replaces the default cost of password hashes.
	BcryptCost int
}

// Validate returns an error that names the first invalid flag.
func (c *Config) Validate() error {
	switch {
	case c.Data == "":
		return errors.New("--data is required")
	case (c.TLSCert == "") != (c.TLSKey == ""):
		return errors.New("--tls-cert and --tls-key must be set together")
	case c.PlainHTTP && c.TLSCert != "":
		return errors.New("--plain-http cannot be combined with --tls-cert and --tls-key")
	case c.ApplyDebounce < 0 || c.ApplyDeadline <= 0 || c.UnreachableAfter <= 0:
		return errors.New("--apply-debounce cannot be negative; --apply-deadline and --unreachable-after must be positive")
	case c.MachineTimeout < 0:
		return errors.New("--machine-timeout cannot be negative")
	case c.ChangeSettle < 0:
		return errors.New("--change-settle cannot be negative")
	case c.MaxKubeconfigTTL != 0 && (c.MaxKubeconfigTTL < cloudapi.MinTTL || c.MaxKubeconfigTTL > cloudapi.MaxTTL):
		return fmt.Errorf("--max-kubeconfig-ttl must be from %s to %s", cloudapi.MinTTL, cloudapi.MaxTTL)
	case c.S3URL != "" && c.BlobDir != "":
		return errors.New("--blob-dir cannot be combined with --s3-url")
	case (c.S3URL == "") != (c.S3Creds == ""):
		return errors.New("--s3-url and --s3-creds must be set together")
	case c.ApplyParallel < 0:
		return errors.New("--apply-parallel cannot be negative")
	}
	if err := c.ImageMirror.Validate(); err != nil {
		return fmt.Errorf("--image-mirror %w", err)
	}
	return nil
}

// providers returns the provider modules with the operator's defaults applied.
func (c *Config) providers() (*provider.Registry, error) {
	if c.ProviderDefaults == "" {
		return provider.Default(), nil
	}
	raw, err := os.ReadFile(c.ProviderDefaults)
	if err != nil {
		return nil, fmt.Errorf("--provider-defaults: %w", err)
	}
	var defaults map[string]json.RawMessage
	raw, err = yaml.YAMLToJSON(raw)
	if err == nil {
		err = json.Unmarshal(raw, &defaults)
	}
	if err != nil {
		return nil, fmt.Errorf("--provider-defaults: %s must map provider classes to providerConfig fields: %w", c.ProviderDefaults, err)
	}
	r, err := provider.WithDefaults(defaults)
	if err != nil {
		return nil, fmt.Errorf("--provider-defaults: %s: %w", c.ProviderDefaults, err)
	}
	return r, nil
}

// blobs returns the configured blob store. It makes no request, so that the server can start
// while the store is down.
func (c *Config) blobs() (blob.Store, error) {
	if c.S3URL == "" {
		return blob.Dir(cmp.Or(c.BlobDir, c.Data.Join("blobs"))), nil
	}
	raw, err := os.ReadFile(c.S3Creds)
	if err != nil {
		return nil, fmt.Errorf("--s3-creds: %w", err)
	}
	access, secret, _ := strings.Cut(strings.TrimSpace(string(raw)), ":")
	if access == "" || secret == "" {
		return nil, fmt.Errorf("--s3-creds: %s must contain ACCESS_KEY:SECRET_KEY", c.S3Creds)
	}
	s3, err := blob.NewS3(blob.S3Config{URL: c.S3URL, Region: c.S3Region, AccessKey: access, SecretKey: secret})
	if err != nil {
		return nil, fmt.Errorf("--s3-url: %w", err)
	}
	return s3, nil
}

// certificate returns the configured serving certificate, or else a self-signed one.
func (c *Config) certificate(logger *slog.Logger) (*pki.ServingCert, error) {
	if c.TLSCert != "" {
		certificate, err := pki.LoadServingCert(c.TLSCert, c.TLSKey, logger)
		if err != nil {
			return nil, fmt.Errorf("--tls-cert and --tls-key: %w", err)
		}
		return certificate, nil
	}
	hosts := []string{"localhost", "127.0.0.1", "::1"}
	if name, err := os.Hostname(); err == nil {
		hosts = append(hosts, name)
	}
	if host, _, err := net.SplitHostPort(c.Listen); err == nil && host != "" && !slices.Contains(hosts, host) {
		if ip := net.ParseIP(host); ip == nil || !ip.IsUnspecified() {
			hosts = append(hosts, host)
		}
	}
	return pki.SelfSignedServingCert(string(c.Data), hosts, logger, time.Now)
}

// DataDir is the path of a server's data directory.
type DataDir string

const (
	databaseName = "freehold.db"
	rootKeyName  = "root.key"
)

// Join returns the path of name in the directory.
func (d DataDir) Join(name string) string { return filepath.Join(string(d), name) }

func (d DataDir) database() string { return d.Join(databaseName) }
func (d DataDir) rootKey() string  { return d.Join(rootKeyName) }
func (d DataDir) runs() string     { return d.Join("tofu") }
func (d DataDir) replica() string  { return d.Join("replica") }
