package cli

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/config"
	"freehold.dev/freehold/internal/cli/ui"
)

func (a *app) contextCommand() *cobra.Command {
	cmd := &cobra.Command{Use: "context", Short: "Manage the saved servers and sessions"}
	return withSubcommands(cmd, a.contextCommands("list", "current", "use", "delete")...)
}

// contextCommands returns the four subcommands that manage contexts, under the given names.
func (a *app) contextCommands(list, current, use, remove string) []*cobra.Command {
	removal := a.editContextCommand(remove, "Delete a context and its token", "Deleted", func(c *config.Config, name string) { c.Delete(name) })
	a.YesFlag(removal)
	removal.PreRunE = func(cmd *cobra.Command, args []string) error {
		loss := meta.Consequence{Effect: meta.EffectDelete, Kind: "context", Name: args[0], Message: "its saved token is erased"}
		return a.Confirm(cmd.Context(), []meta.Consequence{loss})
	}
	return []*cobra.Command{
		{
			Use: list, Short: "List the contexts", Args: cmdutil.MaxArgs(0),
			RunE: func(*cobra.Command, []string) error { return a.listContexts() },
		},
		{
			Use: current, Short: "Print the current context", Args: cmdutil.MaxArgs(0),
			RunE: func(*cobra.Command, []string) error { return a.currentContext() },
		},
		a.editContextCommand(use, "Set the current context", "Switched to", func(c *config.Config, name string) { c.CurrentContext = name }),
		removal,
	}
}

func (a *app) completeContexts(*cobra.Command, []string, string) ([]string, cobra.ShellCompDirective) {
	var names []string
	if c, err := a.LoadConfig(); err == nil {
		for _, x := range c.Contexts {
			names = append(names, x.Name)
		}
	}
	return names, cobra.ShellCompDirectiveNoFileComp
}

func (a *app) currentContext() error {
	c, err := a.LoadConfig()
	if err != nil {
		return err
	}
	if c.CurrentContext == "" {
		return errors.New("no current context; run 'freehold login' or 'freehold context use'")
	}
	_, err = fmt.Fprintln(a.Out, c.CurrentContext)
	return err
}

func (a *app) editContextCommand(verb, short, outcome string, change func(c *config.Config, name string)) *cobra.Command {
	cmd := &cobra.Command{Use: verb + " NAME", Short: short, Args: cmdutil.ExactArgs("NAME"), ValidArgsFunction: a.completeContexts}
	cmd.RunE = func(_ *cobra.Command, args []string) error {
		err := a.EditConfig(func(c *config.Config) error {
			if _, ok := c.Get(args[0]); !ok || args[0] == "" {
				return config.NotFound(args[0])
			}
			change(c, args[0])
			return nil
		})
		if err != nil {
			return err
		}
		a.Printf("%s context %q.\n", outcome, args[0])
		return nil
	}
	return cmd
}

func (a *app) listContexts() error {
	c, err := a.LoadConfig()
	if err != nil {
		return err
	}
	if len(c.Contexts) == 0 {
		a.Notef("No contexts found.\n")
		return nil
	}
	slices.SortFunc(c.Contexts, func(x, y config.Context) int { return strings.Compare(x.Name, y.Name) })
	var t ui.Table
	t.Add("CURRENT", "NAME", "SERVER", "USER", "LOGGED-IN")
	for _, x := range c.Contexts {
		current, session := "", "no"
		if x.Name == c.CurrentContext {
			current = "*"
		}
		if x.Token != "" {
			session = "yes"
		}
		t.Add(current, x.Name, x.Server, x.User, session)
	}
	a.Printf("%s", t.Flush())
	return nil
}
