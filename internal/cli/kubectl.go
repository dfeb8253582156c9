package cli

import (
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// normalizeKubectlFlag accepts kubectl's names for flags that are named differently here.
func normalizeKubectlFlag(flags *pflag.FlagSet, name string) pflag.NormalizedName {
	switch name {
	case "all-namespaces":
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
