package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/coder/websocket"
	"github.com/spf13/cobra"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/settings"
	"freehold.dev/freehold/internal/metal/api"
	"freehold.dev/freehold/internal/metal/console"
	"freehold.dev/freehold/internal/metal/daemon"
)

func vmCommand() *cobra.Command {
	var cfg daemon.Config
	list := &cobra.Command{
		Use: "list", Short: "List virtual machines", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			records, err := daemon.ReadVMs(cmd.Context(), cfg.BaseDir, "")
			if err != nil {
				return err
			}
			return daemon.PrintVMs(cmd.OutOrStdout(), records)
		},
	}
	describe := &cobra.Command{
		Use: "describe ID", Short: "Print a virtual machine as the API returns it", Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			records, err := daemon.ReadVMs(cmd.Context(), cfg.BaseDir, args[0])
			if err != nil {
				return err
			}
			e := json.NewEncoder(cmd.OutOrStdout())
			e.SetIndent("", "  ")
			e.SetEscapeHTML(false)
			return e.Encode(api.View(records[0]))
		},
	}
	attach := &cobra.Command{
		Use: "console ID", Short: "Attach to the serial console of a virtual machine", Args: cobra.ExactArgs(1),
		Long: "Attach to the serial console of a virtual machine and show its recent output. Press Ctrl-] to detach.",
		RunE: func(cmd *cobra.Command, args []string) error {
			if _, err := daemon.ReadVMs(cmd.Context(), cfg.BaseDir, args[0]); err != nil {
				return err
			}
			conn, err := fspath.Socket(console.SocketPath(cfg.BaseDir), func(address string) (*websocket.Conn, error) {
				return metal.OpenLocalConsole(cmd.Context(), address, args[0], metalv1.ConsoleTTY)
			})
			if errors.Is(err, os.ErrNotExist) {
				return errors.New("metald is not running; start it to use consoles")
			}
			if err != nil {
				return fmt.Errorf("open the console of %s: %w", args[0], err)
			}
			return metal.AttachTerminal(cmd.Context(), conn, cmd.InOrStdin(), cmd.OutOrStdout())
		},
	}
	cmd := &cobra.Command{
		Use: "vm", Short: "Inspect the virtual machines on this host",
		Long: `Inspect the virtual machines on this host. These commands require root.
"list" and "describe" read the database directly, so they work while metald is stopped.`,
		PersistentPreRunE: func(cmd *cobra.Command, _ []string) error { return settings.Load(cmd, envPrefix, &cfg) },
	}
	settings.DataDirFlag(cmd.PersistentFlags(), "base-dir", defaultBaseDir, `data directory of the host (--data for "metald dev")`)
	cmd.AddCommand(list, describe, attach, allowManagementCommand(&cfg), deleteVMCommand(&cfg))
	return cmd
}

func allowManagementCommand(cfg *daemon.Config) *cobra.Command {
	return &cobra.Command{
		Use: "allow-management ID", Short: "Let a server in a virtual machine reach its hosts", Args: cobra.ExactArgs(1),
		Long: `Give a virtual machine management access. This is for a server that runs in that VM, and so cannot
reach this host to do it. Also set spec.managementAccess on the server.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if _, err := daemon.ReadVMs(cmd.Context(), cfg.BaseDir, args[0]); err != nil {
				return err
			}
			ctx, cancel := context.WithTimeout(cmd.Context(), time.Minute)
			defer cancel()
			_, err := fspath.Socket(console.SocketPath(cfg.BaseDir), func(address string) (struct{}, error) {
				return struct{}{}, metal.AllowLocalManagement(ctx, address, args[0])
			})
			if errors.Is(err, os.ErrNotExist) {
				return errors.New("metald is not running; start it to change a virtual machine")
			}
			if err != nil {
				return fmt.Errorf("give management access to %s: %w", args[0], err)
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(), "virtual machine %s has management access\n", args[0])
			return err
		},
	}
}

func deleteVMCommand(cfg *daemon.Config) *cobra.Command {
	cmd := &cobra.Command{
		Use: "delete ID", Short: "Delete a virtual machine that the server does not know", Args: cobra.ExactArgs(1),
		Long: `Stop a virtual machine and erase its disk. This is for a VM that the server reports as unknown.
Delete any other with "freehold delete vm", or it becomes Lost.

A host that was removed during a migration returns with a locked copy. --force ends the migration on
this host and erases that copy without starting it, even if no other host has the VM.`,
	}
	yes := cmd.Flags().Bool("yes", false, "confirm that the disk is to be erased")
	force := cmd.Flags().Bool("force", false, "delete the VM even if a migration has locked it")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		records, err := daemon.ReadVMs(cmd.Context(), cfg.BaseDir, args[0])
		if err != nil {
			return err
		}
		if lock := records[0].Spec.Lock; lock != nil && !*force {
			return fmt.Errorf("virtual machine %q is locked by migration %s; if that cannot end, delete this copy with --force", args[0], lock.ID)
		}
		if !*yes {
			return fmt.Errorf("deleting virtual machine %q erases its disk; confirm with --yes", args[0])
		}
		ctx, cancel := context.WithTimeout(cmd.Context(), time.Minute)
		defer cancel()
		_, err = fspath.Socket(console.SocketPath(cfg.BaseDir), func(address string) (struct{}, error) {
			return struct{}{}, metal.DeleteLocalVM(ctx, address, args[0], *force)
		})
		if errors.Is(err, os.ErrNotExist) {
			return errors.New("metald is not running; start it to delete a virtual machine")
		}
		if err == nil {
			_, err = fmt.Fprintf(cmd.OutOrStdout(), "virtual machine %s is being deleted\n", args[0])
		}
		return err
	}
	return cmd
}
