package cmdutil

import (
	"errors"

	"github.com/spf13/cobra"
)

// ServerDryRunFlag defines --dry-run on a command that only the server can preview.
func ServerDryRunFlag(cmd *cobra.Command, enabled *bool, usage string) {
	cmd.Flags().Func("dry-run", "with `mode` 'server', "+usage, func(mode string) error {
		if mode != "none" && mode != "server" {
			return errors.New("must be none or server")
		}
		*enabled = mode == "server"
		return nil
	})
	cmd.Flag("dry-run").NoOptDefVal = "server"
	CompleteFlag(cmd, "dry-run", "none", "server")
}
