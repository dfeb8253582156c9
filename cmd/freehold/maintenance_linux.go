package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/settings"
	"freehold.dev/freehold/internal/server"
)

func backupCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "backup FILE",
		Short: "Back up a server's data to a file",
		Long: `Write a consistent snapshot of the database, the tenants' OpenTofu state and the server's keys to
FILE. The server may be running. Run this command on the server's machine, as the server's user.

A backup grants access to everything that the server manages. Store it securely, or encrypt it with
a passphrase.`,
		Example: `  freehold backup /backup/freehold.backup --data /var/lib/freehold
  freehold backup /backup/freehold.backup --passphrase-file /etc/freehold/backup.pass`,
		Args: oneFile,
		RunE: func(cmd *cobra.Command, args []string) error {
			dir, passphrase, err := loadBackupFlags(cmd)
			if err != nil {
				return err
			}
			manifest, err := server.Backup(cmd.Context(), dir, args[0], passphrase, version)
			if err != nil {
				return err
			}
			var size int64
			for _, f := range manifest.Files {
				size += f.Size
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(), "Backed up %s to %s: %d files, %d KiB.\n",
				dir, args[0], len(manifest.Files), (size+1023)/1024)
			return err
		},
	}
	addBackupFlags(cmd)
	return cmd
}

func restoreCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "restore FILE",
		Short: "Restore a server's data directory from a backup, or a tenant from an etcd snapshot",
		Long: `Restore a backup into a new or empty data directory. A server started on it resumes from the
desired state at the time of the backup. It leaves machines that were added later untouched, and
destroys nothing without an operator's request or approval.

Stop the original server first: otherwise both would manage the same machines.`,
		Example: `  freehold restore /backup/freehold.backup --data /var/lib/freehold`,
		Args:    oneFile,
		RunE: func(cmd *cobra.Command, args []string) error {
			dir, passphrase, err := loadBackupFlags(cmd)
			if err != nil {
				return err
			}
			manifest, err := server.Restore(cmd.Context(), dir, args[0], passphrase)
			if err != nil {
				return err
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(), "Restored %s as of %s. Keep the server's other settings as they were.\nStart the server: freehold server --data %s\n",
				dir, manifest.CreatedAt.Local().Format(time.DateTime), fspath.Quote(string(dir)))
			return err
		},
	}
	addBackupFlags(cmd)
	return cmd
}

func resetPasswordCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "reset-password [USER]",
		Short: "Reset a lost administrator password",
		Long: `Generate and print a new password for USER (default "admin"), and end that user's sessions. Stop
the server first, and run this command on its machine, as its user.

If an administrator can still log in, use "freehold set password" instead.`,
		Example: `  freehold reset-password --data /var/lib/freehold`,
		Args:    cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			config, err := loadMaintenanceConfig(cmd)
			if err != nil {
				return err
			}
			user := "admin"
			if len(args) > 0 {
				user = args[0]
			}
			password, err := server.ResetPassword(cmd.Context(), config.Data, user)
			if err != nil {
				return err
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(), "user=%s  password=%s (not shown again)\n", user, password)
			return err
		},
	}
	settings.DataDirFlag(cmd.Flags(), "data", defaultDataDir, "the server's data directory")
	return cmd
}

func oneFile(cmd *cobra.Command, args []string) error {
	if len(args) != 1 {
		return fmt.Errorf("expected exactly one FILE; see %s --help", cmd.CommandPath())
	}
	return nil
}

type maintenanceConfig struct {
	Data           server.DataDir `koanf:"data"`
	PassphraseFile string         `koanf:"passphrase-file"`
}

func loadMaintenanceConfig(cmd *cobra.Command) (config maintenanceConfig, err error) {
	if err = settings.Load(cmd, envPrefix, &config); err == nil && config.Data == "" {
		err = errors.New("--data is required")
	}
	return config, err
}

func addBackupFlags(cmd *cobra.Command) {
	settings.DataDirFlag(cmd.Flags(), "data", defaultDataDir, "the server's data directory")
	settings.PathFlag(cmd.Flags(), "passphrase-file", "file containing the encryption passphrase, or - for standard input")
}

func loadBackupFlags(cmd *cobra.Command) (dir server.DataDir, passphrase string, err error) {
	config, err := loadMaintenanceConfig(cmd)
	dir, path := config.Data, config.PassphraseFile
	if err != nil || path == "" {
		return dir, "", err
	}
	in := cmd.InOrStdin()
	if path != "-" {
		f, err := os.Open(path)
		if err != nil {
			return "", "", fmt.Errorf("--passphrase-file: %w", err)
		}
		defer f.Close()
		in = f
	}
	text, err := io.ReadAll(io.LimitReader(in, 64<<10))
	if err != nil {
		return "", "", fmt.Errorf("--passphrase-file: %w", err)
	}
	if passphrase = strings.TrimRight(string(text), "\r\n"); passphrase == "" {
		return "", "", errors.New("--passphrase-file: the passphrase is empty")
	}
	return dir, passphrase, nil
}
