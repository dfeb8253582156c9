// Command freehold is the Freehold server and its command-line client. The server runs only on
// Linux.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/internal/cli"
	"freehold.dev/freehold/internal/kernel/fspath"
)

// version is set by the linker.
var version = "unknown"

func main() {
	fspath.InitProcess(fspath.PrivateUmask)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	os.Exit(cli.Run(ctx, rootCommand()))
}

func rootCommand() *cobra.Command {
	root := &cobra.Command{
		Use:     "freehold",
		Short:   "Run and manage a self-hosted private cloud",
		Version: version,
	}
	root.SetVersionTemplate("freehold {{.Version}}\n")
	cli.Attach(root, cli.Options{Version: version})
	for _, c := range serverCommands() {
		c.GroupID = cli.GroupServer
		// "restore FILE" shares its verb with the client's "restore tenant". In such a case the
		// server command replaces the client command and takes over its subcommands.
		if verb, _, err := root.Find([]string{c.Name()}); err == nil && verb != root {
			root.RemoveCommand(verb)
			c.AddCommand(verb.Commands()...)
		}
		root.AddCommand(c)
	}
	if rotate, _, err := root.Find([]string{"rotate"}); err == nil {
		rotate.AddCommand(rotateCommands()...)
	}
	root.AddCommand(versionCommand())
	return root
}

func versionCommand() *cobra.Command {
	return &cobra.Command{
		Use: "version", Short: "Print the version", Args: cobra.NoArgs, GroupID: cli.GroupOther,
		RunE: func(cmd *cobra.Command, _ []string) error {
			_, err := fmt.Fprintln(cmd.OutOrStdout(), "freehold", version)
			return err
		},
	}
}
