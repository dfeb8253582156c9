package daemon

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/kernel/settings"
	"freehold.dev/freehold/internal/metal/host"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu"
	"freehold.dev/freehold/internal/metal/network/linux"
	"freehold.dev/freehold/internal/metal/storage/shared"
)

// Config configures the daemon. Each tag names the metald flag that sets and documents the field.
type Config struct {
	BaseDir            string `koanf:"base-dir"`
	Listen             string `koanf:"listen"`
	CoordinationListen string `koanf:"coordination-listen"`
	StreamListen       string `koanf:"stream-listen"`
	MetricsListen      string `koanf:"metrics-listen"`
	MetricsTokenFile   string `koanf:"metrics-token-file"`
	TLSCert            string `koanf:"tls-cert"`
	TLSKey             string `koanf:"tls-key"`
	TLSCA              string `koanf:"tls-ca"`
	AtlasName          string `koanf:"atlas-name"`
	Uplink             string `koanf:"uplink"`
	MeshPort           int    `koanf:"mesh-port"`
	MemoryReserveMiB   int64  `koanf:"memory-reserve-mib"`
	StorageReserveMiB  int64  `koanf:"storage-reserve-mib"`
	StorageMiB         int64  `koanf:"storage-mib"`
	MaxVMs             int64  `koanf:"max-vms"`
	VMUIDBase          int    `koanf:"vm-uid-base"`
	AllowEmulation     bool   `koanf:"allow-emulation"`
	AllowUnsyncedTPM   bool   `koanf:"allow-unsynced-tpm"`
	CPUModel           string `koanf:"cpu-model"`
	NamePrefix         string `koanf:"name-prefix"`
	LogLevel           string `koanf:"log-level"`
	Data               string `koanf:"data"`
	PKI                string `koanf:"pki"`

	BridgeUplinks         settings.List `koanf:"bridge-uplinks"`
	RequireMigrationGrant bool          `koanf:"require-migration-grant"`

	// Version is the version of the binary.
	Version string `koanf:"-"`
}

var (
	namePrefix   = regexp.MustCompile(`^([a-z0-9]{0,7}[a-z])?$`)
	bridgeUplink = regexp.MustCompile(`^[^\s=,]{1,15}=[^\s=,]{1,15}$`)
)

func (cfg *Config) validate() error {
	for name, address := range map[string]string{
		"listen": cfg.Listen, "coordination-listen": cfg.CoordinationListen, "stream-listen": cfg.StreamListen,
	} {
		if _, _, err := net.SplitHostPort(address); err != nil {
			return fmt.Errorf("--%s: %q is not a host:port address", name, address)
		}
	}
	for _, pair := range cfg.BridgeUplinks {
		if !bridgeUplink.MatchString(pair) {
			return fmt.Errorf("--bridge-uplinks: %q is not BRIDGE=PORT or BRIDGE=none", pair)
		}
	}
	for bridge, ports := range cfg.uplinksByBridge() {
		if len(ports) > 1 && slices.Contains(ports, linux.NoUplink) {
			return fmt.Errorf("--bridge-uplinks: bridge %s cannot have both a port and %s", bridge, linux.NoUplink)
		}
	}
	const (
		maxVMs = 10000
		maxUID = 1<<31 - 1
	)
	switch {
	case cfg.BaseDir == "":
		return errors.New("--base-dir is required")
	case cfg.MemoryReserveMiB < 0 || cfg.StorageReserveMiB < 0 || cfg.StorageMiB < 0:
		return errors.New("--memory-reserve-mib, --storage-reserve-mib and --storage-mib cannot be negative")
	case cfg.MaxVMs < 1 || cfg.MaxVMs > maxVMs:
		return errors.New("--max-vms must be between 1 and 10000")
	case cfg.VMUIDBase < 1000 || cfg.VMUIDBase >= maxUID-2*shared.UIDOffset:
		return errors.New("--vm-uid-base must be at least 1000 and leave 130000 valid UIDs above it")
	case !namePrefix.MatchString(cfg.NamePrefix):
		return errors.New("--name-prefix must be at most 8 characters of a-z and 0-9 and end with a letter")
	}
	if _, err := cfg.metricsToken(); err != nil {
		return err
	}
	_, err := cfg.logger()
	return err
}

func (cfg *Config) uplinksByBridge() map[string][]string {
	uplinks := map[string][]string{}
	for _, pair := range cfg.BridgeUplinks {
		bridge, port, _ := strings.Cut(pair, "=")
		uplinks[bridge] = append(uplinks[bridge], port)
	}
	return uplinks
}

func (cfg *Config) logger(copies ...io.Writer) (*slog.Logger, error) {
	l, err := settings.Logger(cfg.LogLevel, copies...)
	if err != nil {
		return nil, err
	}
	return slog.New(pathRedactor{l.Handler(), cfg.BaseDir}), nil
}

// credentials loads the TLS credentials. They are mandatory: there is no unauthenticated mode.
func (cfg *Config) credentials() (*pki.Credentials, error) {
	for name, path := range map[string]string{"tls-cert": cfg.TLSCert, "tls-key": cfg.TLSKey, "tls-ca": cfg.TLSCA} {
		if path == "" {
			return nil, fmt.Errorf(`--%s is required: metald needs a host certificate, its key and the regional CA; to get them from a server, run "metald join"`, name)
		}
	}
	c, err := pki.Load(pki.Files{Certificate: cfg.TLSCert, Key: cfg.TLSKey, CA: cfg.TLSCA})
	if err != nil {
		return nil, fmt.Errorf("--tls-cert, --tls-key and --tls-ca: %w", err)
	}
	return c, nil
}

// ensureBaseDir creates the base directory and checks that unprivileged VM processes can reach it.
func (cfg *Config) ensureBaseDir() error {
	setting := "--base-dir"
	if cfg.BaseDir == cfg.Data {
		setting = "--data"
	}
	if err := os.MkdirAll(cfg.BaseDir, 0o711); err != nil {
		return fmt.Errorf("%s: %w", setting, err)
	}
	for dir := cfg.BaseDir; ; dir = filepath.Dir(dir) {
		info, err := os.Stat(dir)
		if err != nil {
			return fmt.Errorf("%s: %w", setting, err)
		}
		if info.Mode().Perm()&0o001 == 0 {
			return fmt.Errorf("%s: %s is not searchable by other users, so VMs cannot reach their disks in %s: "+
				"run chmod o+x on it or choose another directory", setting, dir, cfg.BaseDir)
		}
		if dir == filepath.Dir(dir) {
			return nil
		}
	}
}

func databasePath(baseDir string) string { return filepath.Join(baseDir, "metald.db") }

func (cfg *Config) detectConfig() qemu.DetectConfig {
	return qemu.DetectConfig{
		UID: cfg.VMUIDBase + 1, GID: cfg.VMUIDBase, AllowEmulation: cfg.AllowEmulation, CPUModel: cfg.CPUModel,
		UnsafeTPMStorage: !cfg.AllowUnsyncedTPM && !syncsTPM(filepath.Join(cfg.BaseDir, "vms")),
	}
}

func (cfg *Config) meter() *host.Meter {
	return &host.Meter{BaseDir: cfg.BaseDir, Limits: host.Limits{
		MemoryReserveMiB: cfg.MemoryReserveMiB, StorageReserveMiB: cfg.StorageReserveMiB, StorageMiB: cfg.StorageMiB, VirtualMachines: cfg.MaxVMs,
	}}
}
