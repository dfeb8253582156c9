// Command metald runs the virtual machines of one host. It stores their desired state and
// reconciles it with QEMU. VMs keep running when metald stops.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/metal/daemon"
	"freehold.dev/freehold/internal/metal/guest"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/launcher"
	"freehold.dev/freehold/internal/metal/network/mesh"
)

// version is set by the linker.
var version = "unknown"

func main() {
	// QEMU runs unprivileged. A stricter inherited umask would lock it out of the VM directories.
	fspath.InitProcess(0o022)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := rootCommand().ExecuteContext(ctx); err != nil {
		_, _ = fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func rootCommand() *cobra.Command {
	root := &cobra.Command{
		Use: "metald", Short: "Run and manage the virtual machines of a host", Version: version,
		SilenceErrors: true, SilenceUsage: true,
	}
	root.SetVersionTemplate("metald {{.Version}}\n")
	root.AddCommand(joinCommand(), serveCommand(), devCommand(), checkCommand(), vmCommand(), versionCommand())
	root.AddCommand(
		hiddenCommand(daemon.VMExecCommand, func(args []string) int { return launcher.Main(args, os.Stderr) }),
		hiddenCommand(daemon.MeshRunCommand, func(args []string) int { return mesh.Main(args, os.Stdout, os.Stderr) }),
		hiddenCommand(daemon.GuestThawCommand, guest.ThawMain),
	)
	return root
}

func hiddenCommand(name string, main func(args []string) int) *cobra.Command {
	return &cobra.Command{
		Use: name, Hidden: true, DisableFlagParsing: true,
		Run: func(_ *cobra.Command, args []string) { os.Exit(main(args)) },
	}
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
