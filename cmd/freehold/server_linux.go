package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"freehold.dev/freehold/internal/agent/engine/bento"
	"freehold.dev/freehold/internal/agent/engine/lint"
	"freehold.dev/freehold/internal/agent/engine/supervise"
	"freehold.dev/freehold/internal/cloud/addon/render"
	"freehold.dev/freehold/internal/cloud/addon/source"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/identity/oidc"
	"freehold.dev/freehold/internal/kernel/settings"
	"freehold.dev/freehold/internal/notify/delivery"
	"freehold.dev/freehold/internal/server"
	"freehold.dev/freehold/internal/server/sandbox"
	"freehold.dev/freehold/internal/setup"
	"freehold.dev/freehold/internal/tfprovider/atlas"
	"freehold.dev/freehold/internal/tfprovider/talos"
)

const (
	envPrefix      = "FREEHOLD_"
	defaultDataDir = "/var/lib/freehold"
)

func serverCommands() []*cobra.Command {
	return []*cobra.Command{
		setup.Command(version), serverCommand(), devCommand(), backupCommand(), restoreCommand(), resetPasswordCommand(),
		subprocess("tofu-run", func(ctx context.Context, args []string) int {
			return tofu.RunMain(ctx, args, tofu.Providers{talos.Address: talos.NewEmbedded(version), atlas.Address: atlas.New(version)})
		}),
		subprocess("supervise", func(context.Context, []string) int { return supervise.Main() }),
		subprocess(source.Subcommand, func(context.Context, []string) int { return render.Main() }),
		subprocess(delivery.Subcommand, func(context.Context, []string) int { return delivery.Main() }),
		subprocess("stream-host", func(context.Context, []string) int { return bento.Host() }),
		subprocess(lint.Subcommand, func(_ context.Context, args []string) int { return lint.Main(args) }),
	}
}

// subprocess returns a hidden command that the server or the sandbox's agent runs as a child
// process. main returns the exit code.
func subprocess(name string, main func(ctx context.Context, args []string) int) *cobra.Command {
	return &cobra.Command{
		Use: name, Hidden: true, DisableFlagParsing: true,
		Run: func(cmd *cobra.Command, args []string) { os.Exit(main(cmd.Context(), args)) },
	}
}

func serverCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "server",
		Short: "Run the server",
		Long: `Run the server until it receives SIGINT or SIGTERM.

The first start creates the user "admin" with the password in FREEHOLD_ADMIN_PASSWORD, or with a
generated password that is printed once. The server prints one line to standard output when it is
ready, and logs JSON to standard error.

The API uses HTTPS, with --tls-cert or else a self-signed certificate stored in the data directory.
The ready line includes the key's fingerprint, which clients can pin. Use --plain-http only behind
a TLS proxy on the same machine, and name the proxy in --trusted-proxies.

Each setting comes from its flag, else from FREEHOLD_<FLAG_NAME>, else from the --config file.`,
		Example: `  freehold server --data /var/lib/freehold --listen :8080
  freehold server --config /etc/freehold/server.yaml`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			config := server.Config{Version: version}
			if err := settings.Load(cmd, envPrefix, &config); err != nil {
				return err
			}
			return server.Run(cmd.Context(), config, func(_ context.Context, s *server.Server) error {
				return s.PrintReady(cmd.OutOrStdout())
			})
		},
	}
	f := cmd.Flags()
	addServerFlags(f, "info")
	settings.DataDirFlag(f, "data", defaultDataDir, "data directory; it contains secrets")
	addDatabaseFlags(f)
	f.String("listen", ":8080", "API listen address")
	f.String("peer-listen", ":7444", "with --database-url, listen address for requests from other replicas")
	f.String("peer-address", "", "HOST[:PORT] at which other replicas reach --peer-listen (default: its address, else this machine's first)")
	settings.PathFlag(f, "tls-cert", "PEM certificate chain; reloaded when the file changes")
	settings.PathFlag(f, "tls-key", "PEM private key for --tls-cert")
	f.Bool("plain-http", false, "serve without TLS, for use behind a TLS proxy")
	f.Duration("backup-interval", 0, "interval of scheduled backups to the blob store (default: none)")
	f.Int("backup-keep", 7, "number of scheduled backups to keep")
	settings.PathFlag(f, "backup-passphrase-file", "file that contains the passphrase of scheduled backups")
	return cmd
}

func devCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "dev",
		Short: "Run a sandbox: a server, simulated machines and a stream node",
		Long: `Run a server, simulated Talos machines on loopback addresses, and a stream node named "local".
Kubernetes on those machines is simulated too: kubectl works, but pods do not run.

No configuration is needed. Resources and the machines' disks persist in the data directory. The
command saves the client context "dev" and makes it current, so "freehold get tenants" works in
another terminal. It also prints the URL and password of the web console. Use --log-level info to log
each request and apply.

As root, --hosts adds real VM hosts, each in a network namespace, with an address pool and the images
"sandbox" and "sandbox-talos". This machine can reach their VMs, but the VMs cannot reach the internet.
Stopping the sandbox powers them off, and they boot again at its next start.

--ceph adds a small Ceph cluster and the storage pool "ceph". It requires the packages ceph-common,
ceph-mon, ceph-mgr, ceph-osd and qemu-block-extra. The cluster persists in "ceph" in the data directory,
with a .pid and a .log file for each daemon. To administer it, run "ceph --conf DATA/ceph/ceph.conf".

To see what happens when a host dies, run "freehold dev power-off HOST" in another terminal.`,
		Example: `  freehold dev
  freehold dev --data /tmp/sandbox --listen 127.0.0.1:9090 --machines 12
  freehold dev --hosts 2
  freehold dev --hosts 3 --ceph`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			config := sandbox.Config{Server: server.Config{Version: version}}
			if err := settings.Load(cmd, envPrefix, &config); err != nil {
				return err
			}
			return sandbox.Run(cmd.Context(), config, cmd.OutOrStdout())
		},
	}
	f := cmd.Flags()
	addServerFlags(f, "warn")
	settings.DataDirFlag(f, "data", sandbox.DefaultDataDir(), "data directory")
	f.String("listen", "127.0.0.1:8080", "API listen address")
	f.Int("machines", 5, "minimum number of simulated machines")
	f.String("machine-timing", "demo", "speed of the simulated machines: demo or fast")
	f.String("machine-talos", "", "Talos version of the media that new simulated machines boot from (default: that of a new tenant)")
	f.Int("hosts", 0, "number of VM hosts; requires root")
	f.Bool("ceph", false, `run a Ceph cluster for the hosts, as the storage pool "ceph"`)
	settings.PathFlag(f, "guest", `directory of the image "sandbox" (default: the one that "make guest" built)`)
	settings.PathFlag(f, "talosim-guest", `directory of the image "sandbox-talos" (default: the one that "make guest" built)`)
	cmd.AddCommand(
		powerCommand("power-off", "Cut the power of a sandbox's VM host", sandbox.PowerOff),
		powerCommand("power-on", "Start a sandbox's VM host after power-off", sandbox.PowerOn),
	)
	return cmd
}

func powerCommand(name, short string, switchPower func(context.Context, server.DataDir, string) error) *cobra.Command {
	cmd := &cobra.Command{
		Use:   name + " HOST",
		Short: short,
		Long: short + `. This requires root, and the --data of the running sandbox.

A host that loses its power leaves the network without warning, and its VMs die. Its disks remain.
It stays off until "freehold dev power-on", even if the sandbox restarts. If it was deleted meanwhile,
it then joins again.`,
		Example: "  freehold dev " + name + " h2",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			var config server.Config
			if err := settings.Load(cmd, envPrefix, &config); err != nil {
				return err
			}
			if err := switchPower(cmd.Context(), config.Data, args[0]); err != nil {
				return err
			}
			_, err := fmt.Fprintf(cmd.OutOrStdout(), "host/%s is powered %s\n", args[0], strings.TrimPrefix(name, "power-"))
			return err
		},
	}
	settings.DataDirFlag(cmd.Flags(), "data", sandbox.DefaultDataDir(), "data directory of the sandbox")
	return cmd
}

// addDatabaseFlags adds the flags of [server.Storage], except for --data.
func addDatabaseFlags(f *pflag.FlagSet) {
	f.String("database-url", "", "use this PostgreSQL database instead of SQLite: postgres://USER@HOST/DATABASE; "+
		"if it has a password, set FREEHOLD_DATABASE_URL instead")
	settings.PathFlag(f, "root-key-file", `file that contains the root key, 32 bytes in base64; FREEHOLD_ROOT_KEY may hold the key instead (default with SQLite: "root.key" in the data directory)`)
}

// addServerFlags adds the flags that "server" and "dev" share.
func addServerFlags(f *pflag.FlagSet, logLevel string) {
	f.StringSlice("trusted-proxies", nil, "addresses or CIDR prefixes of reverse proxies whose X-Forwarded-For names the client")
	settings.PathFlag(f, "config", "YAML file of settings, keyed by flag name")
	settings.PathFlag(f, "tofu", "path to OpenTofu 1.9 or later (default: the bundled one, else the one on PATH, else the one that make provided)")
	settings.PathFlag(f, "provider-mirror", "directory of OpenTofu providers to use instead of the registry")
	settings.PathFlag(f, "provider-defaults", "YAML file of providerConfig defaults, keyed by provider class")
	f.Duration("apply-debounce", 2*time.Second, "delay between the last change to a tenant and its apply")
	f.Duration("apply-deadline", 30*time.Minute, "maximum duration of an OpenTofu run")
	f.Int("apply-parallel", 0, "maximum concurrent OpenTofu runs (default: twice the number of CPUs, at least 8)")
	f.Duration("unreachable-after", time.Minute, "time after which a disconnected machine is considered unreachable")
	f.Duration("machine-timeout", 20*time.Minute, "time a machine may take to install Talos, upgrade or reboot; keep it below --apply-deadline")
	f.Duration("change-settle", 0, "time an updated machine must stay healthy before the next is updated "+
		"(default: 5s; 30s for Kubernetes control plane changes; 1m for kubelet and network settings; 1s for simulated machines)")
	f.Duration("max-kubeconfig-ttl", 0, "maximum lifetime of issued kubeconfigs and talosconfigs, which only a rotation revokes (default: 8784h, one year)")
	f.String("nats-listen", "127.0.0.1:4222", `listen address of the embedded NATS server for change events, or "off"`)
	f.String("nats-url", "", "publish change events to this NATS cluster instead of the embedded server")
	settings.PathFlag(f, "nats-creds", "credentials file for --nats-url")
	settings.PathFlag(f, "nats-ca", "PEM CA bundle for --nats-url")
	settings.PathFlag(f, "blob-dir", `directory for images and snapshots (default: "blobs" in the data directory)`)
	f.String("s3-url", "", "store images and snapshots in this S3 bucket instead: https://HOST/BUCKET[/PREFIX]")
	f.String("s3-region", "", "region of the bucket (default: ask the service)")
	settings.PathFlag(f, "s3-creds", "file that contains ACCESS_KEY:SECRET_KEY for --s3-url")
	f.String("image-mirror", "", "download the images of the catalog from URL/debian, URL/ubuntu and URL/talos instead of their publishers")
	f.String("mesh-prefix", "10.64.0.0/11", "private IPv4 range of the VM mesh, of which each network gets a /20; cannot be changed while VMs exist")
	settings.PathFlag(f, "agent-binary", "freehold-agent binary that VMs install to become stream nodes (default: the one next to this binary)")
	f.String("oidc-issuer", "", "issuer URL of an OpenID Connect provider; enables single sign-on")
	f.String("oidc-client-id", "", "client ID of this server at the provider")
	settings.PathFlag(f, "oidc-client-secret-file", "file that contains the client secret, or set FREEHOLD_OIDC_CLIENT_SECRET; a public client has none")
	f.String("oidc-redirect-url", "", "redirect URL that is registered at the provider: https://HOST"+oidc.CallbackPath)
	f.StringSlice("oidc-roles", nil, "GROUP=ROLE pairs; a user gets the highest matching role, and no access without a match")
	f.String("oidc-groups-claim", "groups", "claim that lists a user's groups")
	f.String("oidc-username-claim", "", "claim that new users are named after (default: preferred_username, else a verified email, else sub)")
	f.StringSlice("oidc-scopes", nil, "scopes to request besides openid (default: those of profile, email and groups that the provider supports)")
	settings.PathFlag(f, "oidc-ca", "PEM CA bundle for the provider (default: the system's CAs)")
	f.String("log-level", logLevel, "debug, info, warn or error")
}
