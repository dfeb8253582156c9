package cli

import (
	"errors"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"freehold.dev/freehold/internal/cli/cmdutil"
)

// normalizeKubectlFlag accepts kubectl's names for flags that are named differently here, and
// "cluster" for "tenant".
func normalizeKubectlFlag(flags *pflag.FlagSet, name string) pflag.NormalizedName {
	switch name {
	case "cluster":
		return "tenant"
	case "all-namespaces", "all-clusters":
		return "all-tenants"
	case "replicas":
		if flags.Lookup("count") != nil {
			return "count"
		}
	}
	return pflag.NormalizedName(name)
}

// kubectlConfigCommand offers the context commands under kubectl's names, for users who type those
// out of habit.
func (a *app) kubectlConfigCommand() *cobra.Command {
	cmd := &cobra.Command{Use: "config", Short: "The commands of 'freehold context', under kubectl's names", Hidden: true}
	return withSubcommands(cmd, a.contextCommands("get-contexts", "current-context", "use-context", "delete-context")...)
}

// kubectlCommands returns hidden commands that run, or name, the counterparts of kubectl's.
func (a *app) kubectlCommands() []*cobra.Command {
	return []*cobra.Command{
		a.kubectlConfigCommand(),
		withSubcommands(&cobra.Command{Use: "auth", Short: "'freehold whoami', under kubectl's name", Hidden: true}, a.whoamiCommand()),
		cmdutil.Unsupported("exec", "for a VM:   freehold ssh VM [COMMAND...]", "for a pod:  use kubectl with 'freehold kubeconfig TENANT'"),
	}
}

// splitByKind turns arguments such as "vm/web stream/edge/orders --wait" into a command line for each
// kind. It returns none unless all arguments have the form KIND/NAME, and they name several kinds.
func splitByKind(kinds []*cobra.Command, args []string) (lines [][]string, err error) {
	all := pflag.NewFlagSet("", pflag.ContinueOnError)
	for _, kind := range kinds {
		kind.InitDefaultHelpFlag() // also merges the inherited flags
		kind.Flags().VisitAll(func(f *pflag.Flag) {
			if all.Lookup(f.Name) == nil && all.ShorthandLookup(f.Shorthand) == nil {
				all.AddFlag(f)
			}
		})
	}
	var flags []string
	parseErr := all.ParseAll(args, func(f *pflag.Flag, value string) error {
		flags = append(flags, "--"+f.Name+"="+value)
		return nil
	})
	parsed := parseErr == nil
	var named []*cobra.Command
	names := map[*cobra.Command][]string{}
	for _, arg := range all.Args() {
		word, name, qualified := strings.Cut(arg, "/")
		i := slices.IndexFunc(kinds, func(kind *cobra.Command) bool { return word == kind.Name() || kind.HasAlias(word) })
		if !qualified || i < 0 {
			return nil, nil
		}
		if names[kinds[i]] == nil {
			named = append(named, kinds[i])
		}
		names[kinds[i]] = append(names[kinds[i]], name)
	}
	if !parsed || len(named) < 2 {
		return nil, nil
	}
	for _, kind := range named {
		if err := kind.Flags().ParseAll(flags, func(*pflag.Flag, string) error { return nil }); err != nil {
			return nil, cmdutil.Usagef("%s: %w", kind.CommandPath(), err)
		}
		lines = append(lines, slices.Concat([]string{kind.Name()}, flags, names[kind]))
	}
	return lines, nil
}

// runEach runs verb with each of the command lines, and continues after a failure.
func runEach(verb *cobra.Command, lines [][]string) (result error) {
	ctx := verb.Context()
	for _, line := range lines {
		verb.Root().SetArgs(append([]string{verb.Name()}, line...))
		err := verb.Root().ExecuteContext(ctx)
		switch {
		case err == nil:
			continue
		case ctx.Err() != nil, errors.Is(err, cmdutil.ErrDeclined), errors.As(err, &cmdutil.UsageError{}):
			return err
		case !errors.Is(err, cmdutil.ErrReported):
			cmdutil.PrintError(verb.ErrOrStderr(), err)
		}
		result = cmdutil.ErrReported
	}
	return result
}
