package atlas

import (
	"github.com/spf13/cobra"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

// resourceFlags defines --cpus, --memory and --disk. Omitted flags leave r unchanged.
func resourceFlags(cmd *cobra.Command, r *atlasv1.Resources) {
	quantityFlag(cmd, "cpus", "`number` of CPUs, such as 2 or 0.5", &r.CPUMillicores, cmdutil.ParseCPUs)
	quantityFlag(cmd, "memory", "`size` of the memory, such as 512Mi or 2Gi", &r.MemoryMiB, cmdutil.ParseSize)
	quantityFlag(cmd, "disk", "`size` of the disk, such as 20Gi", &r.DiskMiB, cmdutil.ParseSize)
}

func quantityFlag(cmd *cobra.Command, name, usage string, value *int64, parse func(string) (int64, error)) {
	cmd.Flags().Func(name, usage, func(text string) (err error) {
		*value, err = parse(text)
		return err
	})
}

// nameFlag defines a flag whose value is the name of an object of the given kind.
func (a *app) nameFlag(cmd *cobra.Command, value *string, name, kind, usage string) {
	cmd.Flags().StringVar(value, name, "", usage)
	a.completeFlag(cmd, name, kind)
}

// completeFlag completes a flag with the names of a kind's objects.
func (a *app) completeFlag(cmd *cobra.Command, name, kind string) {
	complete := a.CompleteNames(kind, nil)
	_ = cmd.RegisterFlagCompletionFunc(name, func(cmd *cobra.Command, _ []string, typed string) ([]string, cobra.ShellCompDirective) {
		return complete(cmd, nil, typed) // omit the arguments, which name objects of another kind
	})
}

func labelsFlag(cmd *cobra.Command, labels *map[string]string) {
	cmd.Flags().StringToStringVar(labels, "labels", nil, "labels, as KEY=VALUE")
}
