// Package cli assembles the freehold command-line client. It follows kubectl's grammar,
// VERB KIND NAME, and uses only the public API.
package cli

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/atlas"
	"freehold.dev/freehold/internal/cli/check"
	"freehold.dev/freehold/internal/cli/cloud"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/demo"
	"freehold.dev/freehold/internal/cli/hub"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/support"
	"freehold.dev/freehold/internal/kernel/fspath"
)

// Options is the process environment of the CLI.
type Options = cmdutil.Options

// Help groups. Commands defined elsewhere may join the exported ones.
const (
	GroupServer = "server"
	GroupOther  = "other"

	groupResources = "resources"
	groupActions   = "actions"
	groupTenants   = "tenants"
	groupVMs       = "vms"
	groupAccess    = "access"
	groupRecovery  = "recovery"
)

type app struct{ *resource.Registry }

// Attach adds the client's commands, help groups and global flags to root.
func Attach(root *cobra.Command, o Options) {
	a := &app{resource.NewRegistry(cmdutil.NewEnv(o))}
	a.configureRoot(root)
	tenantCommands, cloudActions := cloud.Register(a.Registry)
	vmCommands, atlasActions := atlas.Register(a.Registry)
	hubActions := hub.Register(a.Registry)
	userActions := a.registerIdentity()
	channelActions := a.notificationCommands()
	actions := func(verb string) []*cobra.Command {
		return slices.Concat(cloudActions[verb], hubActions[verb], atlasActions[verb], userActions[verb], channelActions[verb])
	}
	verb := func(name, short string) *cobra.Command { return verbCommand(name, short, actions(name)) }
	group := func(id, title string, commands ...*cobra.Command) {
		root.AddGroup(&cobra.Group{ID: id, Title: title})
		for _, cmd := range commands {
			cmd.GroupID = id
			root.AddCommand(cmd)
		}
	}

	generic := append(a.Commands(), a.CreateCommand(), a.statusCommand(), support.Command(a.Env))
	for _, cmd := range slices.Concat(generic, tenantCommands) {
		cmd.AddCommand(actions(cmd.Name())...)
	}
	group(groupResources, "Resources:", generic...)
	group(groupActions, "Actions:",
		verb("cancel", "Cancel an apply or an operation"),
		verb("configure", "Set a node's configuration"),
		verb("enroll", "Issue an enrollment token for a node"),
		withKindCommands(a.ExportCommand(), actions("export")),
		verb("import", "Import a running Talos cluster as a tenant, or the keys of VM backups"),
		verb("logs", "Print the logs of a machine, VM, stream or apply"),
		verb("purge", "Delete a stream's dead letters or buffered messages"),
		verb("replay", "Send a stream's dead letters through its pipeline again"),
		verb("restart", "Restart machines, a stream or a VM"),
		verb("restore", "Restore a VM from a backup, or a tenant from an etcd snapshot"),
		verb("rollback", "Roll back a VM, a stream, a node's configuration or a tenant's state"),
		withSubcommands(&cobra.Command{Use: "rollout", Short: "Roll out a stream to many nodes"}, hub.RolloutCommands(a.Registry)...),
		verb("rotate", "Replace a key or a certificate authority"),
		verb("run", "Run a stream from a configuration file"),
		verb("scale", "Set the size of a node group"),
		withSubcommands(a.setCommand(), actions("set")...),
		verb("start", "Start a stream or a VM"),
		verb("stop", "Stop a stream or a VM"),
		verb("test", "Send a test message through a notification channel"),
		verb("top", "Show the usage of VMs and hosts, or stream metrics"),
		withSubcommands(&cobra.Command{Use: "unset", Short: "Remove variables from a node"}, actions("unset")...))
	group(groupTenants, "Tenants and machines:", tenantCommands...)
	group(groupVMs, "VMs and hosts:", append(vmCommands,
		verb("attach", "Give a VM a volume, a public address or a bridged interface"),
		verbCommand("check", "Test KVM, networking, backups and migration on hosts", []*cobra.Command{check.HostsCommand(a.Registry)}),
		verb("cordon", "Place no further VMs on a host, or replicas on a node"),
		verb("detach", "Take a volume, the public address or a bridged interface away from a VM"),
		verb("drain", "Move all VMs off a host, or all replicas off a node"),
		verb("eject", "Take a disc out of a VM"),
		verb("insert", "Put an ISO image into a VM"),
		verb("migrate", "Move a VM to another host, or a volume to another storage pool"),
		verb("pause", "Suspend a VM in memory"),
		verb("resize", "Change the CPUs, memory or disk of a VM, or grow a volume"),
		verb("uncordon", "Let a host take VMs again, or a node replicas"),
		verb("verify", "Check the data of a VM backup"))...)
	group(groupAccess, "Access:", a.loginCommand(), a.logoutCommand(), a.whoamiCommand(), a.contextCommand(), a.auditCommand())
	group(groupRecovery, "After a restore:", a.registerDifferences()...)
	group(GroupServer, "Server:", demo.Command(a.Env, Attach))
	group(GroupOther, "Other:")
	addCompletion(root)
	root.AddCommand(a.kubectlCommands()...)
}

func (a *app) configureRoot(root *cobra.Command) {
	root.SilenceErrors, root.SilenceUsage = true, true
	root.SetIn(a.In)
	root.SetOut(a.Out)
	root.SetErr(a.Err)
	withSubcommands(root)
	root.SetGlobalNormalizationFunc(normalizeKubectlFlag)
	root.SetFlagErrorFunc(cmdutil.FlagError)
	// Hide the connection flags from commands that do not contact a server.
	root.SetUsageTemplate(strings.Replace(root.UsageTemplate(), "{{if .HasAvailableInheritedFlags}}",
		`{{if and .HasAvailableInheritedFlags (ne .GroupID "`+GroupServer+`") (ne .GroupID "`+GroupOther+`")}}`, 1))
	root.SetHelpCommandGroupID(GroupOther)
	a.AddFlags(root.PersistentFlags())
	_ = root.RegisterFlagCompletionFunc("context", a.completeContexts)
}

// withSubcommands adds subcommands to cmd and returns cmd. Run by itself, cmd prints its help; it
// rejects an unknown subcommand.
func withSubcommands(cmd *cobra.Command, subcommands ...*cobra.Command) *cobra.Command {
	cmd.Args = cmdutil.UnknownCommand
	cmd.RunE = func(cmd *cobra.Command, _ []string) error { return cmd.Help() }
	cmd.AddCommand(subcommands...)
	return cmd
}

// verbCommand returns a verb with a subcommand for each kind, so that each kind has its own flags.
// Cobra dispatches "VERB KIND NAME". The verb itself handles "VERB KIND/NAME" by rewriting it.
func verbCommand(name, short string, kinds []*cobra.Command) *cobra.Command {
	cmd := &cobra.Command{Use: name + " KIND NAME | KIND/NAME", Short: short, DisableFlagParsing: true}
	for _, kind := range kinds {
		if len(kind.Aliases) == 0 {
			kind.Aliases = []string{kind.Name() + "s"}
		}
	}
	cmd.AddCommand(kinds...)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		lines, err := splitByKind(kinds, args)
		if err != nil {
			return err
		}
		if len(lines) > 1 {
			return runEach(cmd, lines)
		}
		for _, kind := range kinds {
			if rest, ok := cutKind(kind, args); ok {
				cmd.Root().SetArgs(append([]string{name, kind.Name()}, rest...))
				return cmd.Root().ExecuteContext(cmd.Context())
			}
		}
		if len(args) == 0 || slices.Contains(args, "-h") || slices.Contains(args, "--help") {
			return cmd.Help()
		}
		usage := ""
		// Include the subcommands that were added after verbCommand returned.
		for _, kind := range cmd.Commands() {
			usage += "\n  freehold " + name + " " + kind.Use
		}
		return cmdutil.Usagef("missing or unsupported resource type; use:%s", usage)
	}
	return cmd
}

// withKindCommands adds subcommands for some kinds to a verb that handles the others itself.
func withKindCommands(cmd *cobra.Command, kinds []*cobra.Command) *cobra.Command {
	generic := cmd.RunE
	cmd.AddCommand(kinds...)
	cmd.DisableFlagParsing = true // the flags may be those of a kind
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		for _, kind := range kinds {
			if rest, ok := cutKind(kind, args); ok {
				cmd.Root().SetArgs(append([]string{cmd.Name(), kind.Name()}, rest...))
				return cmd.Root().ExecuteContext(cmd.Context())
			}
		}
		if len(args) == 0 || slices.Contains(args, "-h") || slices.Contains(args, "--help") {
			return cmd.Help()
		}
		if err := cmd.Flags().Parse(args); err != nil {
			return cmdutil.FlagError(cmd, err)
		}
		return generic(cmd, cmd.Flags().Args())
	}
	return cmd
}

// cutKind reports whether args refer to the kind's command, and returns them without the kind.
func cutKind(kind *cobra.Command, args []string) (rest []string, ok bool) {
	kind.InitDefaultHelpFlag() // also merges the inherited flags
	err := kind.Flags().ParseAll(args, func(f *pflag.Flag, value string) error {
		rest = append(rest, "--"+f.Name+"="+value)
		return nil
	})
	for _, arg := range kind.Flags().Args() {
		word, name, qualified := strings.Cut(arg, "/")
		isKind := word == kind.Name() || kind.HasAlias(word)
		switch {
		case isKind && qualified:
			rest = append(rest, name)
		case ok: // an earlier argument named the kind
			rest = append(rest, arg)
		case !isKind:
			return nil, false
		}
		ok = true
	}
	if err != nil {
		return args, ok // the command will report the invalid flag
	}
	return rest, ok
}

// Run executes root, prints any error, and returns the exit status: 0 on success, 130 if ctx was
// canceled or a prompt was aborted, 2 for [cmdutil.ErrDiffers], that of a [cmdutil.ExitError],
// and 1 otherwise.
func Run(ctx context.Context, root *cobra.Command) int {
	cmd, err := root.ExecuteContextC(ctx)
	switch {
	case err == nil:
		return 0
	case errors.Is(err, cmdutil.ErrDiffers):
		return 2
	case (ctx.Err() != nil && errors.Is(err, context.Canceled)) || errors.Is(err, cmdutil.ErrInterrupted):
		return 130
	case !errors.Is(err, cmdutil.ErrReported):
		cmdutil.PrintError(root.ErrOrStderr(), err)
	}
	if client.IsUnauthorized(err) {
		root.PrintErrln("  to log in:", loginCommandFor(cmd))
	}
	if errors.As(err, &cmdutil.UsageError{}) {
		root.PrintErrf("See '%s --help' for usage.\n", cmd.CommandPath())
	}
	if exit, ok := errors.AsType[cmdutil.ExitError](err); ok {
		return exit.Status
	}
	return 1
}

// loginCommandFor returns the command line that logs in to the server that cmd used.
func loginCommandFor(cmd *cobra.Command) string {
	line := "freehold login"
	for _, name := range []string{"context", "server"} {
		if flag := cmd.Root().PersistentFlags().Lookup(name); flag != nil && flag.Changed {
			line += " --" + name + " " + fspath.Quote(flag.Value.String())
		}
	}
	return line
}
