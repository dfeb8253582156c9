package cli

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
)

// Reference returns the help of all commands as Markdown.
func Reference(root *cobra.Command) string {
	var b strings.Builder
	fmt.Fprintf(&b, "# The %s command\n\n", root.Name())
	b.WriteString("Generated from the command help. Every command accepts `--help`. Commands that contact a server also accept these flags:\n\n")
	fmt.Fprintf(&b, "```text\n%s```\n", root.PersistentFlags().FlagUsages())
	b.WriteString("\nExit status: 0 on success, 1 on error (printed to standard error), 130 if interrupted.\n")
	for _, g := range root.Groups() {
		fmt.Fprintf(&b, "\n| %s | |\n| --- | --- |\n", strings.TrimSuffix(g.Title, ":"))
		for _, c := range root.Commands() {
			if c.GroupID == g.ID && c.IsAvailableCommand() {
				fmt.Fprintf(&b, "| [`%s`](#%s-%s) | %s |\n", c.CommandPath(), root.Name(), c.Name(), c.Short)
			}
		}
	}
	for _, c := range commands(root) {
		usage, _, _ := strings.Cut(c.UsageString(), "\nGlobal Flags:")
		fmt.Fprintf(&b, "\n## %s\n\n```text\n%s\n\n%s```\n", c.CommandPath(), strings.TrimSpace(cmp.Or(c.Long, c.Short)), usage)
	}
	return b.String()
}

func commands(parent *cobra.Command) []*cobra.Command {
	var all []*cobra.Command
	for _, c := range parent.Commands() {
		if c.IsAvailableCommand() {
			all = append(all, c)
			all = append(all, commands(c)...)
		}
	}
	return all
}
