//go:build !linux

package main

import (
	"fmt"

	"github.com/spf13/cobra"
)

func serverCommands() (commands []*cobra.Command) {
	for _, name := range []string{"init", "server", "dev", "backup", "restore", "reset-password"} {
		commands = append(commands, &cobra.Command{
			Use: name, Short: "Requires Linux", DisableFlagParsing: true,
			RunE: func(cmd *cobra.Command, _ []string) error {
				return fmt.Errorf("%q requires Linux; use \"freehold login\" to connect to a server", cmd.CommandPath())
			},
		})
	}
	return commands
}
