// Command freehold-agent runs the streams that the hub assigns to a node.
package main

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"freehold.dev/freehold/internal/agent"
	"freehold.dev/freehold/internal/agent/engine/process"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/settings"
)

// version is set by the linker.
var version = "unknown"

func main() {
	fspath.InitProcess(fspath.InheritUmask)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := rootCommand().ExecuteContext(ctx); err != nil {
		_, _ = fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func rootCommand() *cobra.Command {
	root := &cobra.Command{
		Use: "freehold-agent", Short: "Run Freehold streams on this node", Version: version,
		SilenceErrors: true, SilenceUsage: true,
		PersistentPreRunE: func(cmd *cobra.Command, _ []string) error {
			if err := fromEnvironment(cmd.Flags()); err != nil {
				return err
			}
			return settings.ResolvePaths(cmd.Flags())
		},
	}
	root.SetVersionTemplate("freehold-agent {{.Version}}\n")
	root.AddCommand(enrollCommand(), runCommand(), stopStreamsCommand(), statusCommand(), versionCommand(), superviseCommand(), streamHostCommand(), lintCommand())
	return root
}

const envPrefix = "FREEHOLD_AGENT_"

// fromEnvironment sets unset flags from FREEHOLD_AGENT_<NAME>.
func fromEnvironment(f *pflag.FlagSet) (err error) {
	f.VisitAll(func(flag *pflag.Flag) {
		name := envPrefix + strings.ToUpper(strings.ReplaceAll(flag.Name, "-", "_"))
		if value, found := os.LookupEnv(name); found && !flag.Changed && err == nil {
			if err = f.Set(flag.Name, value); err != nil {
				err = fmt.Errorf("%s: %w", name, err)
			}
		}
	})
	return err
}

func dataFlag(cmd *cobra.Command) {
	settings.DataDirFlag(cmd.Flags(), "data", "/var/lib/freehold-agent", "data directory; contains the node's credentials")
}

// config returns the agent configuration shared by all commands.
func config(cmd *cobra.Command) (agent.Config, error) {
	exe, err := os.Executable()
	if err != nil {
		return agent.Config{}, fmt.Errorf("locate the freehold-agent binary: %w", err)
	}
	data, _ := cmd.Flags().GetString("data")
	return agent.Config{
		Data: data, Version: version,
		SuperviseCommand: []string{exe, "supervise"}, HostCommand: []string{exe, "stream-host"},
		Environment: os.LookupEnv, BaseEnvironment: process.BaseEnv(os.Environ()),
	}, nil
}

func runCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "run", Short: "Run the agent", Args: cobra.NoArgs,
		Long: `Run the streams of an enrolled node. Streams keep running while the server is unreachable, and
resume after a reboot. They also keep running when the agent exits, and the next agent adopts them.
To stop them too, use --stop-streams-on-exit or "freehold-agent stop-streams".
Logs are written to standard error as JSON.`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, err := config(cmd)
			if err != nil {
				return err
			}
			c.LogLevel = &slog.LevelVar{}
			level, _ := cmd.Flags().GetString("log-level")
			if err := c.LogLevel.UnmarshalText([]byte(level)); err != nil {
				return fmt.Errorf("--log-level: %w", err)
			}
			c.Logger = slog.New(slog.NewJSONHandler(cmd.ErrOrStderr(), &slog.HandlerOptions{Level: c.LogLevel}))
			c.DisableProcessEngine, _ = cmd.Flags().GetBool("disable-process-engine")
			if os.Geteuid() == 0 {
				c.Logger.Warn("streams run as root and can write any file, even with --disable-process-engine; " +
					"use freehold-agent.service, or run the agent as another user")
			}
			c.StopStreamsOnExit, _ = cmd.Flags().GetBool("stop-streams-on-exit")
			return agent.Run(cmd.Context(), c)
		},
	}
	dataFlag(cmd)
	cmd.Flags().String("log-level", "info", "debug, info, warn or error; the node configuration overrides it")
	cmd.Flags().Bool("disable-process-engine", false, "reject process streams, and pipelines that run commands; the server cannot override it")
	cmd.Flags().Bool("stop-streams-on-exit", false, "drain the streams on SIGINT or SIGTERM instead of leaving them running")
	return cmd
}

func stopStreamsCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "stop-streams", Short: "Stop the streams that a stopped agent has left running", Args: cobra.NoArgs,
		Long: `Drain all streams of this node, and kill those that take longer than 30 seconds. Stop the agent
first. The desired state does not change, so the next agent starts the streams again.`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, err := config(cmd)
			if err != nil {
				return err
			}
			stopped, err := agent.StopStreams(cmd.Context(), c)
			if err == nil {
				_, err = fmt.Fprintf(cmd.OutOrStdout(), "streams stopped: %d\n", stopped)
			}
			return err
		},
	}
	dataFlag(cmd)
	return cmd
}

func versionCommand() *cobra.Command {
	return &cobra.Command{
		Use: "version", Short: "Print the version", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			_, err := fmt.Fprintln(cmd.OutOrStdout(), "freehold-agent", version)
			return err
		},
	}
}
