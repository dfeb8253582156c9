package pathtest

import (
	"regexp"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

var pathWords = regexp.MustCompile(`(?i)\b(files?|dir|directory|path|PEM)\b`)

// CheckFlags reports each string flag of cmd and its subcommands that is described as a path but
// does not satisfy isPath.
func CheckFlags(t testing.TB, cmd *cobra.Command, isPath func(*pflag.Flag) bool) {
	t.Helper()
	cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
		if f.Value.Type() == "string" && pathWords.MatchString(f.Name+" "+f.Usage) && !isPath(f) {
			t.Errorf("%s --%s names a path: define it with settings.PathFlag or settings.DataDirFlag", cmd.CommandPath(), f.Name)
		}
	})
	for _, sub := range cmd.Commands() {
		CheckFlags(t, sub, isPath)
	}
}
