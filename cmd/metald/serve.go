package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"freehold.dev/freehold/internal/kernel/settings"
	"freehold.dev/freehold/internal/metal/daemon"
)

const (
	envPrefix      = "METALD_"
	defaultBaseDir = "/var/lib/freehold/metald"
	packagedConfig = "/etc/freehold/metald.yaml"
	emulationUsage = "emulate VMs, which is slow, while KVM is unavailable"
)

func serveCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "serve",
		Short: "Run the host daemon",
		Long: `Serve the host APIs over mutual TLS 1.3 and reconcile virtual machines until SIGINT or SIGTERM.
Virtual machines keep running after metald exits, and it adopts them when it starts again.
Logs are written to standard error as JSON.

metald requires root, KVM, QEMU, nftables and TLS credentials, which "metald join" obtains.
Run "metald check" to verify them.`,
		Example: `  metald serve --config /etc/freehold/metald.yaml`,
		Args:    cobra.NoArgs,
		RunE: withConfig(func(ctx context.Context, cfg daemon.Config, out io.Writer) error {
			return daemon.Run(ctx, cfg, func(atlas, coordination net.Addr) error {
				_, err := fmt.Fprintf(out, "metald ready  atlas=%s  coordination=%s  base=%s\n", atlas, coordination, cfg.BaseDir)
				return err
			})
		}),
	}
	serveFlags(cmd.Flags())
	return cmd
}

func checkCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "check",
		Short: "Check whether this host can run virtual machines",
		Long: `Test each prerequisite and report "ok", "warn" (metald uses a fallback) or "fail" (VMs cannot run).
The exit status is 1 if any check fails.`,
		Args: cobra.NoArgs,
	}
	asJSON := cmd.Flags().Bool("json", false, "print the report as JSON")
	cmd.RunE = withConfig(func(ctx context.Context, cfg daemon.Config, out io.Writer) error {
		report := daemon.Check(ctx, cfg)
		if *asJSON {
			return errors.Join(json.NewEncoder(out).Encode(report), report.Err())
		}
		for _, r := range report.Results {
			if _, err := fmt.Fprintf(out, "%-5s %-16s %s\n", r.Status, r.Name, r.Detail); err != nil {
				return fmt.Errorf("print check result: %w", err)
			}
		}
		return report.Err()
	})
	serveFlags(cmd.Flags()) // check accepts the same configuration file as serve
	return cmd
}

func devCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "dev",
		Short: "Run a development host with generated certificates",
		Long: `Run a host like "metald serve", but on loopback and without any setup. A CA, a host certificate and
a client certificate are generated in DATA/pki (ca.crt, node.crt, node.key, atlas.crt, atlas.key).
Hosts that share a --pki directory trust each other and can migrate VMs; each has its own
certificate there, named dev-*.crt.
One line is printed to standard output when the host is ready.`,
		Example: `  metald dev --data /tmp/metal
  curl --cacert /tmp/metal/pki/ca.crt --cert /tmp/metal/pki/atlas.crt --key /tmp/metal/pki/atlas.key https://127.0.0.1:9000/v1/vms`,
		Args: cobra.NoArgs,
		RunE: withConfig(func(ctx context.Context, cfg daemon.Config, out io.Writer) error {
			if err := cfg.PrepareDev(); err != nil {
				return err
			}
			return daemon.Run(ctx, cfg, func(atlas, coordination net.Addr) error {
				_, err := fmt.Fprintf(out, "metald ready  api=https://%s  coordination=https://%s  pki=%s\n", atlas, coordination, cfg.PKIDir())
				return err
			})
		}),
	}
	f := cmd.Flags()
	commonFlags(f, "127.0.0.1")
	f.Bool("allow-emulation", true, emulationUsage)
	settings.DataDirFlag(f, "data", "", "data directory (required)")
	settings.PathFlag(f, "pki", "certificate directory to share with other development hosts (default: DATA/pki)")
	f.String("name-prefix", "", "prefix for network device names (default: derived from --data)")
	return cmd
}

// withConfig calls run with the configuration. Flags take precedence over METALD_* environment
// variables, which take precedence over the --config file.
func withConfig(run func(context.Context, daemon.Config, io.Writer) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, _ []string) error {
		var cfg daemon.Config
		if err := loadSettings(cmd, &cfg); err != nil {
			return err
		}
		cfg.Version = version
		return run(cmd.Context(), cfg, cmd.OutOrStdout())
	}
}

// loadSettings fills cfg. A command that names neither a file nor a base directory is about the packaged
// service, so it reads that service's file if there is one.
func loadSettings(cmd *cobra.Command, cfg any) error {
	f := cmd.Flags()
	usesDefaultDir := f.Lookup("base-dir") != nil && !f.Changed("base-dir") && os.Getenv(envPrefix+"BASE_DIR") == ""
	if _, err := os.Stat(packagedConfig); err == nil && usesDefaultDir && !f.Changed("config") {
		if err := f.Set("config", packagedConfig); err != nil {
			return fmt.Errorf("set --config: %w", err)
		}
	}
	return settings.Load(cmd, envPrefix, cfg)
}

func serveFlags(f *pflag.FlagSet) {
	commonFlags(f, "")
	f.Lookup("config").Usage += " (default: " + packagedConfig + " if it exists and --base-dir is not set)"
	f.Bool("allow-emulation", false, emulationUsage)
	settings.DataDirFlag(f, "base-dir", defaultBaseDir, "directory for the database, disks, images and snapshots")
	settings.PathFlag(f, "tls-cert", "PEM file with the host certificate")
	settings.PathFlag(f, "tls-key", "PEM file with the host's private key")
	settings.PathFlag(f, "tls-ca", "PEM file with the regional CA certificate")
	f.String("atlas-name", "atlas", "required common name of the regional controller's client certificate")
	f.String("name-prefix", "", "prefix for network device names, to run several daemons on one host: up to 8 characters of a-z and 0-9, ending with a letter")
}

func commonFlags(f *pflag.FlagSet, listenHost string) {
	settings.PathFlag(f, "config", "YAML configuration file whose keys are flag names")
	f.String("listen", listenHost+":9000", "listen address of the API for the regional controller")
	f.String("coordination-listen", listenHost+":9001", "listen address of the API for other hosts")
	f.String("stream-listen", listenHost+":9002", "listen address for migration data")
	f.String("metrics-listen", "", "listen address for Prometheus, with plain HTTP; any but a loopback address requires a token (default: none)")
	settings.PathFlag(f, "metrics-token-file", "file that contains the bearer token that Prometheus must send")
	f.Bool("require-migration-grant", false, "require a grant signed by a trusted key to migrate a VM from this host (always on after metald join)")
	f.Int("mesh-port", 51820, "UDP port of the WireGuard mesh")
	f.String("uplink", "", "external network interface (default: the interface of the default route)")
	f.StringSlice("bridge-uplinks", nil, "BRIDGE=PORT for each port that leads to a LAN, or BRIDGE=none for a private bridge (default: detected)")
	f.Int64("memory-reserve-mib", 1024, "memory reserved for the host, in MiB")
	f.Int64("storage-reserve-mib", 2048, "storage reserved for the host, in MiB")
	f.Int64("storage-mib", 0, "storage limit for VMs and images, in MiB (default: everything but the reserve)")
	f.Int64("max-vms", 500, "maximum number of VMs")
	f.Int("vm-uid-base", 200000, "start of the UID range for VM processes")
	f.Bool("allow-unsynced-tpm", false, "provide TPMs on file systems other than ext4 and XFS, where a power loss can undo their last writes")
	f.String("cpu-model", "", "QEMU CPU model of VMs, as a baseline for live migration between different CPUs (default: all features of this host)")
	f.String("log-level", "info", "log level: debug, info, warn or error")
}
