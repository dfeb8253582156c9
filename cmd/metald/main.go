// Command metald keeps the virtual machines of a host true: what its controller declares is stored, made so with QEMU, and
// kept so, with the controller or without. Its virtual machines outlive it.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"
)

// version is set by the linker.
var version = "unknown"

func main() {
	// QEMU runs unprivileged. A stricter inherited umask would lock it out of the VM directories.
	syscall.Umask(0o022)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := rootCommand().ExecuteContext(ctx); err != nil {
		_, _ = fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func rootCommand() *cobra.Command {
	root := &cobra.Command{
		Use: "metald", Short: "Keeps the virtual machines of a host true", Version: version,
		SilenceErrors: true, SilenceUsage: true,
	}
	root.SetVersionTemplate("metald {{.Version}}\n")
	root.AddCommand(serveCommand(), devCommand(), checkCommand(), vmCommand(), versionCommand())
	root.AddCommand(hiddenCommands()...)
	return root
}

func versionCommand() *cobra.Command {
	return &cobra.Command{
		Use: "version", Short: "Print the version", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			_, err := fmt.Fprintln(cmd.OutOrStdout(), "metald", version)
			return err
		},
	}
}
