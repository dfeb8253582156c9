package main

import (
	"os"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/internal/agent/engine/bento"
	"freehold.dev/freehold/internal/agent/engine/lint"
	"freehold.dev/freehold/internal/agent/engine/supervise"
)

// superviseCommand runs the shim that supervises one stream.
func superviseCommand() *cobra.Command {
	return &cobra.Command{
		Use: "supervise", Hidden: true, DisableFlagParsing: true,
		Run: func(*cobra.Command, []string) { os.Exit(supervise.Main()) },
	}
}

// streamHostCommand runs one Bento pipeline.
func streamHostCommand() *cobra.Command {
	return &cobra.Command{
		Use: "stream-host", Hidden: true, DisableFlagParsing: true,
		Run: func(*cobra.Command, []string) { os.Exit(bento.Host()) },
	}
}

// lintCommand validates one config.
func lintCommand() *cobra.Command {
	return &cobra.Command{
		Use: lint.Subcommand, Hidden: true, DisableFlagParsing: true,
		Run: func(_ *cobra.Command, args []string) { os.Exit(lint.Main(args)) },
	}
}
