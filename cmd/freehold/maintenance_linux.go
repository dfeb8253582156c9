package main

import (
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/internal/backup"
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
With PostgreSQL, it can run anywhere, given --database-url and the root key.

A backup grants access to everything that the server manages. Store it securely, or encrypt it with
a passphrase.

It does not contain the disks of VMs. For those, use "freehold create vm-backup".`,
		Example: `  freehold backup /backup/freehold.backup --data /var/lib/freehold
  freehold backup /backup/freehold.backup --passphrase-file /etc/freehold/backup.pass`,
		Args: backupArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			storage, passphrase, err := loadBackupFlags(cmd)
			if err != nil {
				return err
			}
			manifest, err := server.Backup(cmd.Context(), storage, args[0], passphrase, version)
			if err != nil {
				return err
			}
			var size int64
			for _, f := range manifest.Files {
				size += f.Size
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(), "Backed up %s to %s: %d files, %d KiB.\n",
				describe(storage), args[0], len(manifest.Files), (size+1023)/1024)
			return err
		},
	}
	addBackupFlags(cmd)
	return cmd
}

func restoreCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "restore FILE",
		Short: "Restore a server's data directory or a VM from a backup, or a tenant from an etcd snapshot",
		Long: `Restore a backup into a new or empty data directory. A server started on it compares the backup with
what is running. It leaves each object that differs alone, until you run "freehold accept" or
"freehold enforce". The others resume by themselves.

With --database-url, the data goes into that PostgreSQL database, which must be empty. A backup of
either SQLite or PostgreSQL can be restored into either.

Stop the original server first: otherwise both would manage the same machines.`,
		Example: `  freehold restore /backup/freehold.backup --data /var/lib/freehold`,
		Args:    oneFile,
		RunE: func(cmd *cobra.Command, args []string) error {
			storage, passphrase, err := loadBackupFlags(cmd)
			if err != nil {
				return err
			}
			manifest, err := server.Restore(cmd.Context(), storage, args[0], passphrase)
			if err != nil {
				return err
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(), "Restored %s as of %s. Keep the server's other settings as they were.\n%s\n"+
				"Then run \"freehold get differences\" to see what has changed since the backup.\n",
				describe(storage), manifest.CreatedAt.Local().Format(time.DateTime), startHint(storage))
			return err
		},
	}
	addBackupFlags(cmd)
	return cmd
}

// describe names the storage without its URL, which may contain a password.
func describe(storage server.Storage) string {
	if storage.DatabaseURL != "" {
		return "the PostgreSQL database"
	}
	return string(storage.Data)
}

// startHint explains how to start a restored installation.
func startHint(storage server.Storage) string {
	start := "Start the server: freehold server --data " + fspath.Quote(string(storage.Data))
	keyFile := fspath.Quote(storage.Data.Join("root.key"))
	switch {
	case storage.RootKey != "" || storage.RootKeyFile != "":
		return start + "\nGive it the same database and root key settings as this command."
	case storage.DatabaseURL != "":
		return start + " --database-url URL --root-key-file " + keyFile +
			"\nEvery replica needs the root key: copy that file, or set FREEHOLD_ROOT_KEY to its contents."
	}
	return start
}

func resetPasswordCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "reset-password [USER]",
		Short: "Reset a lost administrator password",
		Long: `Generate and print a new password for USER (default "admin"), and end that user's sessions. With
SQLite, stop the server first, and run this command on its machine, as its user. With PostgreSQL, the
servers can keep running; set --database-url and the root key.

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
			password, err := server.ResetPassword(cmd.Context(), config.Storage, user)
			if err != nil {
				return err
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(), "user=%s  password=%s (not shown again)\n", user, password)
			return err
		},
	}
	settings.DataDirFlag(cmd.Flags(), "data", defaultDataDir, "the server's data directory")
	addDatabaseFlags(cmd.Flags())
	return cmd
}

func backupArgs(cmd *cobra.Command, args []string) error {
	if len(args) > 1 && args[0] == "vm" {
		return fmt.Errorf(`this command backs up the server; for a VM, run "freehold create vm-backup --vm %s"`, args[1])
	}
	return oneFile(cmd, args)
}

func oneFile(cmd *cobra.Command, args []string) error {
	if len(args) != 1 {
		return fmt.Errorf("expected exactly one FILE; see %s --help", cmd.CommandPath())
	}
	return nil
}

type maintenanceConfig struct {
	server.Storage `koanf:",squash"`
	PassphraseFile string `koanf:"passphrase-file"`
	NewKeyFile     string `koanf:"new-key-file"`
	Force          bool   `koanf:"force"`
}

func loadMaintenanceConfig(cmd *cobra.Command) (config maintenanceConfig, err error) {
	if err := settings.Load(cmd, envPrefix, &config); err != nil {
		return config, err
	}
	if config.Data == "" {
		return config, errors.New("--data is required")
	}
	return config, nil
}

func addBackupFlags(cmd *cobra.Command) {
	settings.DataDirFlag(cmd.Flags(), "data", defaultDataDir, "the server's data directory")
	addDatabaseFlags(cmd.Flags())
	settings.PathFlag(cmd.Flags(), "passphrase-file", "file containing the encryption passphrase, or - for standard input")
}

func loadBackupFlags(cmd *cobra.Command) (storage server.Storage, passphrase string, err error) {
	config, err := loadMaintenanceConfig(cmd)
	if err != nil || config.PassphraseFile == "" {
		return config.Storage, "", err
	}
	if passphrase, err = backup.ReadPassphrase(config.PassphraseFile, cmd.InOrStdin()); err != nil {
		err = fmt.Errorf("--passphrase-file: %w", err)
	}
	return config.Storage, passphrase, err
}
