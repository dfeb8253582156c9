package cmdutil

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"freehold.dev/freehold/client"
)

// ExactArgs requires one argument for each name.
func ExactArgs(names ...string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if len(args) < len(names) {
			return Usagef("%s is required", names[len(args)])
		}
		return MaxArgs(len(names))(cmd, args)
	}
}

// MaxArgs allows at most n arguments.
func MaxArgs(n int) cobra.PositionalArgs {
	return func(_ *cobra.Command, args []string) error {
		if len(args) > n {
			return Usagef("unexpected argument %q", args[n])
		}
		return nil
	}
}

// TrimKind reduces "KIND NAME ..." and "KIND/NAME ..." to "NAME ...", for verbs that apply to only
// one kind. A leading KIND is taken as a name if fewer than required arguments follow it.
func TrimKind(kind string, args []string, required int, aliases ...string) []string {
	if len(args) == 0 {
		return nil
	}
	word, name, qualified := strings.Cut(args[0], "/")
	isKind := word == kind || slices.Contains(aliases, word)
	switch {
	case isKind && qualified:
		return append([]string{name}, args[1:]...)
	case isKind && len(args) > required:
		return args[1:]
	}
	return args
}

// UnknownCommand validates the arguments of a command that takes only subcommands.
func UnknownCommand(cmd *cobra.Command, args []string) error {
	if len(args) == 0 {
		return nil
	}
	hint := ""
	cmd.SuggestionsMinimumDistance = 2
	if similar := cmd.SuggestionsFor(args[0]); len(similar) > 0 {
		hint = "; did you mean " + strings.Join(similar, " or ") + "?"
	}
	return Usagef("unknown command %q for %q%s", args[0], cmd.CommandPath(), hint)
}

// Unsupported returns a hidden command that fails with a list of alternatives, whatever its arguments.
func Unsupported(name string, alternatives ...string) *cobra.Command {
	return &cobra.Command{
		Use: name, Short: "Not supported; run it to see the alternatives", Hidden: true, DisableFlagParsing: true,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return fmt.Errorf("there is no '%s'\n  %s", cmd.CommandPath(), strings.Join(alternatives, "\n  "))
		},
	}
}

// CompleteFlag completes a flag with fixed values.
func CompleteFlag(cmd *cobra.Command, name string, values ...string) {
	_ = cmd.RegisterFlagCompletionFunc(name, cobra.FixedCompletions(values, cobra.ShellCompDirectiveNoFileComp))
}

// WaitFlags defines --wait and --timeout.
func WaitFlags(cmd *cobra.Command, wait *bool, timeout *time.Duration, byDefault bool, usage string) {
	cmd.Flags().BoolVar(wait, "wait", byDefault, usage)
	cmd.Flags().DurationVar(timeout, "timeout", 15*time.Minute, "maximum time to wait")
}

// MutationFlags defines --if-generation and --idempotency-key.
func MutationFlags(cmd *cobra.Command, o *client.MutationOptions) {
	cmd.Flags().Func("if-generation", "fail unless the stream's generation is `N`; 0 requires a new stream", func(text string) error {
		n, err := strconv.ParseInt(text, 10, 64)
		if err != nil || n < 0 {
			return errors.New("must be a non-negative integer")
		}
		o.IfGeneration = &n
		return nil
	})
	cmd.Flags().StringVar(&o.IdempotencyKey, "idempotency-key", "", "key that makes it safe to repeat this change to a stream or node")
}

// FlagError replaces a flag's parse error with a description of the expected value.
func FlagError(_ *cobra.Command, err error) error {
	expected := map[string]string{
		"int":            "an integer",
		"int64":          "an integer",
		"duration":       "a duration such as 90s, 15m or 12h",
		"bool":           "true or false",
		"stringToString": "KEY=VALUE",
	}
	if invalid, ok := errors.AsType[*pflag.InvalidValueError](err); ok {
		if text := expected[invalid.GetFlag().Value.Type()]; text != "" {
			return Usagef("--%s must be %s, not %q", invalid.GetFlag().Name, text, invalid.GetValue())
		}
	}
	return Usagef("%w", err)
}
