//go:build !linux

package main

import (
	"fmt"

	"github.com/spf13/cobra"
)

func serverCommands() []*cobra.Command {
	return linuxOnly("init", "server", "dev", "backup", "restore", "reset-password")
}

func rotateCommands() []*cobra.Command { return linuxOnly("root-key", "tls-key") }

// linuxOnly returns commands that only explain why they are unavailable.
func linuxOnly(names ...string) (commands []*cobra.Command) {
	for _, name := range names {
		commands = append(commands, &cobra.Command{
			Use: name, Short: "Requires Linux", DisableFlagParsing: true,
			RunE: func(cmd *cobra.Command, _ []string) error {
				return fmt.Errorf("%q requires Linux; use \"freehold login\" to connect to a server", cmd.CommandPath())
			},
		})
	}
	return commands
}
