package atlas

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

func (a *app) exportBackupKeysCommand() *cobra.Command {
	return &cobra.Command{
		Use:     "vm-backup-keys",
		Aliases: []string{"vm-backup-key"},
		Short:   "Print the keys that decrypt VM backups",
		Long: `Print the keys that decrypt VM backups, as an age identity file. Keep it secret, and away from the
server: a new server needs it to read the backups. This requires the admin role and is audited.`,
		Example: "  (umask 077; freehold export vm-backup-keys > vm-backup-keys.txt)",
		Args:    cmdutil.MaxArgs(0),
		RunE: a.WithClient(func(ctx context.Context, c *client.Client, _ []string) error {
			keys, err := c.VMBackupKeys(ctx)
			if err != nil {
				return err
			}
			if _, err := fmt.Fprintln(a.Out, strings.Join(keys.Keys, "\n")); err != nil {
				return fmt.Errorf("write the keys: %w", err)
			}
			return nil
		}),
	}
}

func (a *app) importBackupKeysCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "vm-backup-keys --file FILE",
		Aliases: []string{"vm-backup-key"},
		Short:   "Add the VM backup keys of another server",
		Long: `Add the keys that 'freehold export vm-backup-keys' printed on another server. This server then finds
that server's backups in its own blob store. This requires the admin role.`,
		Example: "  freehold import vm-backup-keys --file vm-backup-keys.txt",
		Args:    cmdutil.MaxArgs(0),
	}
	file := cmd.Flags().StringP("file", "f", "", "`file` of keys, or - for standard input")
	_ = cmd.MarkFlagRequired("file")
	cmd.RunE = a.WithClient(func(ctx context.Context, c *client.Client, _ []string) error {
		name, data, err := a.ReadFile(*file, maxKeyFile)
		if err != nil {
			return fmt.Errorf("--file: %w", err)
		}
		keys := keyLines(data)
		if len(keys) == 0 {
			return fmt.Errorf("--file: %s contains no keys", name)
		}
		if err := c.AddVMBackupKeys(ctx, atlasv1.VMBackupKeys{Keys: keys}); err != nil {
			return err
		}
		a.Printf("vm-backup-keys imported\n")
		a.Notef("The server is searching its blob store. To see what it finds:  freehold get vm-backups\n")
		a.Notef("If it finds nothing, check that both the keys and its --s3-url or --blob-dir are those of the other server.\n")
		return nil
	})
	return cmd
}
