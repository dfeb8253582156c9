package main

import (
	"fmt"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/internal/kernel/settings"
	"freehold.dev/freehold/internal/server"
)

const stoppedServerHelp = `Stop the server first, and run this command on its machine, as its user. With PostgreSQL, stop all
replicas, and set --database-url and the root key. VMs, tenants and streams keep running, except that
streams with replicas stop if the server is down for longer than their lease. If the command is
interrupted, run it again.`

// rotateCommands returns the subcommands of "rotate" that work on the server's storage.
func rotateCommands() []*cobra.Command {
	return []*cobra.Command{rotateRootKeyCommand(), rotateTLSKeyCommand()}
}

func rotateRootKeyCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "root-key",
		Short: "Replace the server's root key",
		Long: `Replace the root key, encrypt the stored secrets with the new one, and end all login sessions.
API tokens stay valid, but nodes' unused enrollment tokens are revoked. Existing backups and etcd
snapshots can still be restored; the old key cannot read new ones.

` + stoppedServerHelp,
		Example: `  freehold rotate root-key --data /var/lib/freehold
  freehold rotate root-key --database-url "$URL" --root-key-file old.key --new-key-file new.key`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			rotation, err := loadRotation(cmd)
			if err != nil {
				return err
			}
			if err := server.RotateRootKey(cmd.Context(), rotation); err != nil {
				return err
			}
			start := "Start the server."
			if rotation.RootKey != "" || rotation.RootKeyFile != "" {
				start = "Start the server with the key in " + rotation.NewKeyFile + " as its root key."
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(), "Replaced the root key of %s.\n%s\n"+
				"Then back it up, and run \"freehold export vm-backup-keys\" again: earlier copies lack the new keys.\n", describe(rotation.Storage), start)
			return err
		},
	}
	addRotationFlags(cmd, "file containing the new root key; required if you supply the current one (default: generate one)")
	return cmd
}

func rotateTLSKeyCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "tls-key",
		Short: "Replace the key of the server's self-signed certificate",
		Long: `Replace the key of the self-signed certificate. The old key signs the new one, so hosts, nodes and
CLIs that have pinned it switch when they next connect, and refuse the old key from then on.

` + stoppedServerHelp,
		Example: `  freehold rotate tls-key --data /var/lib/freehold`,
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			rotation, err := loadRotation(cmd)
			if err != nil {
				return err
			}
			fingerprint, err := server.RotateTLSKey(cmd.Context(), rotation)
			if err != nil {
				return err
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(), "Replaced the TLS key of %s. The new fingerprint is %s\n"+
				"Start the server. Then back it up: hosts and nodes will refuse the key in earlier backups.\n", describe(rotation.Storage), fingerprint)
			return err
		},
	}
	addRotationFlags(cmd, "file containing the new key, such as the tls.key of a later backup (default: generate one)")
	return cmd
}

func addRotationFlags(cmd *cobra.Command, newKeyUsage string) {
	settings.DataDirFlag(cmd.Flags(), "data", defaultDataDir, "the server's data directory")
	addDatabaseFlags(cmd.Flags())
	settings.PathFlag(cmd.Flags(), "new-key-file", newKeyUsage)
	cmd.Flags().Bool("force", false, "rotate even if some VMs have yet to enroll as stream nodes")
}

func loadRotation(cmd *cobra.Command) (server.Rotation, error) {
	config, err := loadMaintenanceConfig(cmd)
	return server.Rotation{Storage: config.Storage, NewKeyFile: config.NewKeyFile, Force: config.Force}, err
}
