package resource

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

// Await waits for the outcome of a change.
type Await func() error

// Batch is an action on any number of objects of one kind. All changes are requested before the first
// is awaited, and the failure of one does not stop the others.
type Batch struct {
	// Kind is set if the command is a verb for only that kind. By default, the command's name is the kind.
	Kind string
	// Parent is the kind's parent, if any.
	Parent string
	// NamesOnly omits -l and --all.
	NamesOnly bool
	// Disruptive makes the command ask on a terminal before it acts on what -l or --all selects.
	Disruptive bool
	// Narrow, if set, returns the part of what -l or --all selects that the command acts on.
	Narrow func(context.Context, *client.Client, []Target) ([]Target, error)
	// Risks, if set, maps the names of objects to the harm that a disruptive action does beyond them. The
	// command asks about those objects even if they are named.
	Risks func(context.Context, *client.Client) (map[string]string, error)
	// Before, if set, runs first. If it fails, nothing is requested.
	Before func(context.Context, *client.Client, []Target) error
	// Request changes one object. It returns a nil Await if there is nothing to wait for.
	Request func(context.Context, *client.Client, Target) (Await, error)
}

// BatchAction sets up cmd to run b on the objects that are named, or selected with -l or --all.
func (r *Registry) BatchAction(cmd *cobra.Command, b Batch) *cobra.Command {
	kind := b.Kind
	if kind == "" {
		kind = cmd.Name()
	}
	var scope Scope
	if b.Parent != "" {
		scope = r.ScopeFlags(cmd, b.Parent)
	}
	selected := &selection{}
	if !b.NamesOnly {
		selected = selectionFlags(cmd)
		if b.Parent != "" {
			selected.acrossParentsFlag(cmd)
		}
	}
	if b.Disruptive {
		r.YesFlag(cmd)
		cmd.Flag("yes").Usage = "on a terminal, do not ask for confirmation"
	}
	cmd.Use = strings.Replace(cmd.Use, "NAME", "NAME...", 1)
	cmd.ValidArgsFunction = r.CompleteNames(kind, scope)
	cmd.Args = func(_ *cobra.Command, args []string) error {
		if len(args) == 0 && selected.labels == "" && !selected.all {
			return cmdutil.Usagef("NAME is required")
		}
		return nil
	}
	cmd.RunE = r.WithClient(func(ctx context.Context, c *client.Client, args []string) error {
		if b.Kind != "" {
			k, err := r.Lookup(ctx, kind)
			if err != nil {
				return err
			}
			args = k.trimKind(args, selected.all || selected.labels != "")
		}
		targets, err := r.selectTargets(ctx, append([]string{kind}, args...), nil, scope, selected, true)
		if err != nil || len(targets) == 0 {
			return err
		}
		named := len(args) > 0
		if !named && b.Narrow != nil {
			if targets, err = b.Narrow(ctx, c, targets); err != nil {
				return err
			}
		}
		if b.Disruptive && r.Asks() {
			if err := r.confirmBatch(ctx, c, b, targets, named); err != nil {
				return err
			}
		}
		return r.runBatch(ctx, c, b, distinct(targets))
	})
	return cmd
}

// confirmBatch lists targets, and returns [cmdutil.ErrDeclined] unless the user accepts them. It does not
// ask about named targets without risks.
func (r *Registry) confirmBatch(ctx context.Context, c *client.Client, b Batch, targets []Target, named bool) (err error) {
	var risks map[string]string
	if b.Risks != nil {
		if risks, err = b.Risks(ctx, c); err != nil {
			return err
		}
	}
	if named && !slices.ContainsFunc(targets, func(t Target) bool { return risks[t.Name] != "" }) {
		return nil
	}
	var list strings.Builder
	for _, t := range targets {
		line := t.String()
		if risk := risks[t.Name]; risk != "" {
			line += ": " + risk
		}
		fmt.Fprintf(&list, "  %s\n", line)
	}
	return r.Ask(ctx, "This affects:\n"+list.String()+"Continue?")
}

// trimKind reduces "KIND NAME..." and "KIND/NAME..." to the names. A lone KIND is a name, unless flags
// select the objects.
func (k *Kind) trimKind(args []string, selected bool) (names []string) {
	mayStartWithKind := len(args) > 1 || (selected && len(args) == 1)
	if mayStartWithKind && k.hasName(args[0]) {
		return args[1:]
	}
	for _, arg := range args {
		if word, name, ok := strings.Cut(arg, "/"); ok && k.hasName(word) {
			arg = name
		}
		names = append(names, arg)
	}
	return names
}

// distinct removes repeated targets, because an action such as a restart is not idempotent.
func distinct(targets []Target) []Target {
	seen := map[string]bool{}
	return slices.DeleteFunc(targets, func(t Target) bool {
		t.displayName = "" // machines of different tenants can share one
		repeated := seen[t.String()]
		seen[t.String()] = true
		return repeated
	})
}

func (r *Registry) runBatch(ctx context.Context, c *client.Client, b Batch, targets []Target) error {
	if b.Before != nil {
		if err := b.Before(ctx, c, targets); err != nil {
			return err
		}
	}
	if len(targets) == 1 {
		await, err := b.Request(ctx, c, targets[0])
		if err != nil || await == nil {
			return err
		}
		return await()
	}
	var pending []Await
	result := forEach(ctx, r, targets, func(t Target) error {
		await, err := b.Request(ctx, c, t)
		if err != nil {
			return fmt.Errorf("%s: %w", t, err)
		}
		if await != nil {
			pending = append(pending, await)
		}
		return nil
	})
	if result != nil && !errors.Is(result, cmdutil.ErrReported) {
		return result
	}
	if err := forEach(ctx, r, pending, func(await Await) error { return await() }); err != nil {
		return err
	}
	return result
}
