package cli

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

// registerDifferences extends the generic verbs for differences, and returns the commands that resolve them.
func (a *app) registerDifferences() []*cobra.Command {
	a.Extend("Difference", resource.Hooks{Hint: func([]meta.Object) string {
		return `To see the details, run "freehold accept --all --dry-run" or "freehold enforce --all --dry-run".` + "\n"
	}})
	return []*cobra.Command{
		a.resolveCommand(meta.ResolutionAccept, "Change the server's database to match what exists",
			"Accepting keeps the objects as they are, and adopts those that the database lacks."),
		a.resolveCommand(meta.ResolutionEnforce, "Change what exists to match the server's database",
			"Enforcing undoes the later changes. It can restart objects, and deletes those that the database lacks."),
	}
}

// resolver is one run of the accept or enforce command.
type resolver struct {
	*app
	resolution        meta.Resolution
	all, dryRun, wait bool
	timeout           time.Duration
	// failed is set once an error has been printed.
	failed bool
}

func (a *app) resolveCommand(resolution meta.Resolution, short, effect string) *cobra.Command {
	r := &resolver{app: a, resolution: resolution}
	cmd := &cobra.Command{
		Use:   r.verb() + " DIFFERENCE... | --all",
		Short: short,
		Long: `After a restore from a backup, the server leaves each object that has changed since then alone, and lists it
in "freehold get differences". ` + effect + `

The command shows what differs and what it will do. On a terminal, it then asks for confirmation, unless
you pass --yes. It requires the admin role.`,
		Example:           fmt.Sprintf("  freehold %[1]s --all --dry-run\n  freehold %[1]s virtualmachine-web tenant-prod", r.verb()),
		ValidArgsFunction: a.CompleteNames("difference", nil),
	}
	cmd.Flags().BoolVar(&r.all, "all", false, "resolve every difference")
	cmdutil.ServerDryRunFlag(cmd, &r.dryRun, "only show what would happen")
	a.YesFlag(cmd)
	cmdutil.WaitFlags(cmd, &r.wait, &r.timeout, true, "wait until the differences are resolved")
	cmd.RunE = a.WithClient(r.run)
	return cmd
}

func (r *resolver) verb() string { return strings.ToLower(string(r.resolution)) }

func (r *resolver) run(ctx context.Context, c *client.Client, names []string) error {
	if r.all == (len(names) > 0) {
		return cmdutil.Usagef(`name the differences to %s, or pass --all; see "freehold get differences"`, r.verb())
	}
	selected, err := r.fetch(ctx, c, names)
	if err != nil {
		return err
	}
	if len(selected) == 0 {
		r.Printf("There are no differences.\n")
		return nil
	}
	possible := r.each(ctx, selected, func(d *meta.Difference) error { return r.preview(ctx, c, d) })
	if r.dryRun || len(possible) == 0 {
		return r.result(ctx)
	}
	if r.Asks() {
		if err := r.Ask(ctx, fmt.Sprintf("%s %s?", r.resolution, ui.Count(len(possible), "difference"))); err != nil {
			return err
		}
	}
	ctx, cancel := cmdutil.WithTimeout(ctx, r.timeout)
	defer cancel()
	requested := r.each(ctx, possible, func(d *meta.Difference) error { return r.request(ctx, c, d) })
	if !r.wait {
		return r.result(ctx)
	}
	r.each(ctx, requested, func(d *meta.Difference) error { return r.await(ctx, d) })
	// Adopting an object can reveal others, such as the VMs of a host.
	if left, err := client.Differences(c).Page(ctx, client.ListOptions{}, 0, 1); err == nil && left.Total > 0 {
		r.Notef("%s left; see \"freehold get differences\".\n", ui.Count(left.Total, "difference"))
	}
	return r.result(ctx)
}

func (r *resolver) fetch(ctx context.Context, c *client.Client, names []string) (selected []meta.Difference, err error) {
	if r.all {
		list, err := client.Differences(c).List(ctx, client.ListOptions{})
		if err != nil {
			return nil, err
		}
		return list.Items, nil
	}
	for _, name := range names {
		d, err := client.Differences(c).Get(ctx, strings.TrimPrefix(name, "difference/"))
		if err != nil {
			return nil, err
		}
		selected = append(selected, *d)
	}
	return selected, nil
}

// each calls f for each difference, prints its errors, and returns the differences for which it succeeded.
func (r *resolver) each(ctx context.Context, list []meta.Difference, f func(*meta.Difference) error) (succeeded []meta.Difference) {
	for _, d := range list {
		if ctx.Err() != nil {
			break
		}
		if err := f(&d); err != nil {
			r.failed = true
			cmdutil.PrintError(r.Err, fmt.Errorf("%s %s: %w", r.verb(), d.Metadata.Name, err))
			continue
		}
		succeeded = append(succeeded, d)
	}
	return succeeded
}

func (r *resolver) result(ctx context.Context) error {
	if r.failed && !errors.Is(ctx.Err(), context.Canceled) {
		return cmdutil.ErrReported
	}
	return context.Cause(ctx)
}

// patch sets the resolution only if d is unchanged, so that it applies to what the user has seen.
func (r *resolver) patch(d *meta.Difference) []byte {
	return fmt.Appendf(nil, `{"metadata":{"resourceVersion":%d},"spec":{"resolution":%q}}`, d.Metadata.ResourceVersion, r.resolution)
}

// preview prints a difference and the result of resolving it. It fails if the server would refuse that.
func (r *resolver) preview(ctx context.Context, c *client.Client, d *meta.Difference) error {
	r.Printf("%s: %s\n", d.Metadata.Name, d.Status.Message)
	var rows [][]string
	for _, f := range d.Status.Fields {
		rows = append(rows, []string{f.Field, f.Stored, f.Observed})
	}
	if len(rows) > 0 {
		r.Printf("%s", ui.Indent(ui.FormatTable([]string{"FIELD", "DATABASE", "OBSERVED"}, rows)))
	}
	outcome := d.Status.Outcome(r.resolution)
	if outcome.Refusal != "" {
		return errors.New(outcome.Refusal)
	}
	result, err := client.Differences(c).DryRun().Patch(ctx, d.Metadata.Name, r.patch(d))
	if err != nil {
		return err
	}
	r.Printf("  %s: %s\n", r.resolution, outcome.Description)
	for _, consequence := range result.DryRun.Consequences {
		r.Printf("    %s\n", consequence)
	}
	return nil
}

func (r *resolver) request(ctx context.Context, c *client.Client, d *meta.Difference) error {
	_, err := client.Differences(c).Patch(ctx, d.Metadata.Name, r.patch(d))
	if client.IsNotFound(err) {
		return nil // resolving another difference has resolved this one too
	}
	if err == nil && !r.wait {
		r.Printf("difference/%s is being resolved\n", d.Metadata.Name)
	}
	return err
}

func (r *resolver) await(ctx context.Context, d *meta.Difference) error {
	target, err := r.Resolve(ctx, "difference", d.Metadata.Name, nil)
	if err != nil {
		return err
	}
	err = r.WaitUntil(ctx, target, func(o *meta.Object) (bool, string, error) {
		var current meta.Difference
		if err := errors.Join(json.Unmarshal(o.Spec, &current.Spec), json.Unmarshal(o.Status, &current.Status)); err != nil {
			return false, "", fmt.Errorf("decode the difference: %w", err)
		}
		switch {
		case current.Spec.Resolution == r.resolution:
			return false, "waiting to " + current.Status.Outcome(r.resolution).Description, nil
		case current.Status.Failure != "":
			return false, "", errors.New(current.Status.Failure)
		}
		return false, "", errors.New("the difference has changed in the meantime; review it again")
	})
	if !client.IsNotFound(err) {
		return err
	}
	r.Printf("%s resolved\n", target)
	return nil
}
