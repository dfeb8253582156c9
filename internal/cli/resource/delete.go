package resource

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

// DeleteOptions holds the kind-specific flags of delete. See [Hooks.DeleteFlags].
type DeleteOptions struct {
	ScaleDown   bool
	Force       bool
	KeepCluster bool
	client.MutationOptions
}

func (o DeleteOptions) forServer() client.DeleteOptions {
	return client.DeleteOptions{ScaleDown: o.ScaleDown, Force: o.Force, KeepCluster: o.KeepCluster}
}

type deleter struct {
	*Registry
	options              DeleteOptions
	wait, ignoreNotFound bool
	timeout              time.Duration
	// confirmed holds the targets whose consequences the user has accepted.
	confirmed map[Target]bool
}

func (r *Registry) deleteCommand() *cobra.Command {
	d := &deleter{Registry: r, confirmed: map[Target]bool{}}
	cmd := &cobra.Command{
		Use:   "delete KIND NAME... | KIND/NAME... | -f FILE",
		Short: "Delete resources and wait until they are gone",
		Long: `Delete resources and wait until they are gone.

On a terminal, the command lists what will be lost and asks for confirmation, unless you pass --yes.
The server refuses to delete an object with the annotation freehold.dev/protected=true, also
indirectly, and an object that belongs to another, such as the VM of a tenant.

Deleting a tenant releases its machines and deletes its etcd snapshots, even with --keep-cluster.
Deleting a tenant's machine resets and unregisters it; its node group replaces it unless you pass
--scale-down. Deleting a node stops its streams first, and is refused or waits while they have buffered
messages or dead letters. Those of a deleted stream stay on its node until they are delivered or purged.
With --force, a machine is forgotten without being contacted or reset, and a node is removed
immediately; its agent stops the streams as soon as it can reach the server.

Deleting a VM erases its boot disk and snapshots, but keeps its volumes and backups. A host that has VMs
must be drained first. With --force, a dead host is removed anyway, and its VMs fail over or become Lost.

With --keep-cluster, a tenant and its machines are forgotten, and its cluster keeps running. The
server erases the cluster's secrets, so first run "freehold talosconfig NAME --ttl 8760h".`,
		Example: "  freehold delete tenant prod\n  freehold delete stream local/orders --wait=false\n  freehold delete -f prod.yaml",
	}
	scope := r.targetFlags(cmd)
	files := r.filenameFlag(cmd)
	selected := selectionFlags(cmd)
	cmd.Flags().BoolVar(&d.options.ScaleDown, "scale-down", false, "for machines: reduce the node group's count instead of replacing the machine")
	cmd.Flags().BoolVar(&d.options.Force, "force", false, "for machines, nodes and hosts: do not wait for them to respond; for VMs: discard their streams' messages (requires the admin role)")
	cmd.Flags().BoolVar(&d.options.KeepCluster, "keep-cluster", false,
		"for tenants: leave the cluster running; download a talosconfig first (requires the admin role)")
	cmd.Flags().BoolVar(&d.ignoreNotFound, "ignore-not-found", false, "succeed if a resource does not exist")
	var dryRun bool
	cmdutil.ServerDryRunFlag(cmd, &dryRun, "only list what would be lost")
	r.YesFlag(cmd)
	cmdutil.MutationFlags(cmd, &d.options.MutationOptions)
	cmdutil.WaitFlags(cmd, &d.wait, &d.timeout, true, "wait until the resources are gone")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		targets, err := r.selectTargets(cmd.Context(), args, *files, scope, selected, true)
		if err != nil {
			return err
		}
		for _, t := range targets {
			if err := t.Kind.require(meta.VerbDelete); err != nil {
				return err
			}
		}
		if d.options.KeepCluster {
			// A manifest also lists the tenant's node groups, and deleting those would reset machines.
			targets = withoutChildren(targets)
		}
		for _, name := range []string{"scale-down", "force", "keep-cluster", "if-generation", "idempotency-key"} {
			i := slices.IndexFunc(targets, func(t Target) bool { return !slices.Contains(t.Kind.DeleteFlags, name) })
			if i >= 0 && cmd.Flags().Changed(name) {
				return cmdutil.Usagef("--%s does not apply to %s", name, targets[i].Kind.Plural)
			}
		}
		if len(*files) > 0 {
			slices.Reverse(targets) // dependents first
		}
		if dryRun {
			return d.printPreviews(cmd.Context(), targets)
		}
		if err := d.confirmAll(cmd.Context(), targets); err != nil {
			return fmt.Errorf("nothing was deleted: %w", err)
		}
		if d.options.KeepCluster {
			if err := d.confirmTalosconfig(cmd.Context()); err != nil {
				return err
			}
		}
		return d.run(cmd.Context(), targets)
	}
	return cmd
}

// confirmTalosconfig warns that a kept cluster's secrets and snapshots are erased, and returns an error
// unless the user confirms having a talosconfig. Without a terminal or with --yes, it does not ask.
func (d *deleter) confirmTalosconfig(ctx context.Context) error {
	d.Notef("The cluster keeps running, but its secrets and etcd snapshots are erased from the server. " +
		"Only an unexpired talosconfig, downloaded beforehand, can manage or import it.\n")
	if !d.Asks() {
		return nil
	}
	err := d.Ask(ctx, "Do you have a talosconfig?")
	if errors.Is(err, cmdutil.ErrDeclined) {
		return errors.New(`nothing was deleted; first run "freehold talosconfig NAME --ttl 8760h --file FILE"`)
	}
	return err
}

// targetsOrFiles returns the objects named in args or declared in files. A manifest without a name is
// an error, unless matchUnnamed is set and [Hooks.Matches] finds its object. Such a match, for example
// by a machine's address, is too weak for destructive operations.
func (r *Registry) targetsOrFiles(ctx context.Context, args, files []string, scope Scope, matchUnnamed bool) ([]Target, error) {
	if len(files) == 0 {
		return r.namedTargets(ctx, args, scope)
	}
	if len(args) > 0 {
		return nil, cmdutil.Usagef("names and -f cannot be combined")
	}
	if !scope.empty() {
		return nil, cmdutil.Usagef("--tenant, --node and --user do not apply to -f: manifests name their parents")
	}
	manifests, err := r.readManifests(ctx, files, false)
	if err != nil {
		return nil, err
	}
	var targets []Target
	for _, m := range manifests {
		if matchUnnamed {
			if err := m.resolveName(ctx, ""); err != nil {
				return nil, err
			}
		}
		if m.Name == "" {
			return nil, fmt.Errorf("%s: metadata.name is required", m.source)
		}
		targets = append(targets, m.Target)
	}
	return targets, nil
}

func (d *deleter) run(ctx context.Context, targets []Target) error {
	var pending []Target
	result := forEach(ctx, d.Registry, targets, func(t Target) error {
		// The server deletes the children of a deleted parent in a safe order.
		if parent := t.parent(); slices.Contains(targets, parent) {
			d.Printf("%s will be deleted with %s\n", t, parent)
			return nil
		}
		gone, err := d.request(ctx, &t)
		if d.wait && len(client.UsedBy(err)) > 0 && len(pending) > 0 {
			users := pending
			pending = nil
			if err := d.waitAll(ctx, users, Deleted, d.timeout); err != nil {
				return fmt.Errorf("%s was not deleted: %w", t, err)
			}
			gone, err = d.request(ctx, &t)
		}
		switch {
		case client.IsNotFound(err) && d.ignoreNotFound:
		case err != nil:
			return err
		case gone:
			d.Printf("%s deleted\n", t)
		default:
			d.Printf("%s is being deleted\n", t)
			pending = append(pending, t)
		}
		return nil
	})
	aborted := result != nil && !errors.Is(result, cmdutil.ErrReported)
	if !d.wait || aborted {
		return result
	}
	if err := d.waitAll(ctx, pending, Deleted, d.timeout); err != nil {
		return fmt.Errorf("deletion continues on the server: %w", err)
	}
	return result
}

// request deletes t, and sets t.Parent like [Target.locate]. If the user has not seen the consequences
// yet, because t could not be deleted before the other targets, it asks first.
func (d *deleter) request(ctx context.Context, t *Target) (gone bool, err error) {
	if d.Asks() && !d.confirmed[*t] {
		consequences, err := d.preview(ctx, *t)
		if err != nil {
			return false, err
		}
		if err := d.Confirm(ctx, consequences); err != nil {
			return false, fmt.Errorf("%s was not deleted: %w", t, err)
		}
	}
	if err := t.locate(ctx); err != nil {
		return false, err
	}
	note := ""
	if t.Kind.DeleteNote != nil {
		o, err := t.Get(ctx)
		if err != nil {
			return false, err
		}
		note = t.Kind.DeleteNote(o)
	}
	gone, err = t.collection().Delete(ctx, t.Name, d.options)
	if err == nil && note != "" {
		d.Notef("%s", note)
	}
	return gone, err
}

func (d *deleter) preview(ctx context.Context, t Target) ([]meta.Consequence, error) {
	if err := t.locate(ctx); err != nil {
		return nil, err
	}
	return t.collection().PreviewDelete(ctx, t.Name, d.options)
}

// confirmAll asks once about all targets that can be deleted now. It leaves the others to
// [deleter.request], which reports their errors.
func (d *deleter) confirmAll(ctx context.Context, targets []Target) error {
	if !d.Asks() {
		return nil
	}
	var all []meta.Consequence
	for _, t := range withoutChildren(targets) {
		consequences, err := d.preview(ctx, t)
		if ctx.Err() != nil || client.IsConnect(err) {
			return cmp.Or(err, ctx.Err())
		}
		d.confirmed[t] = err == nil
		all = append(all, consequences...)
	}
	return d.Confirm(ctx, all)
}

func (d *deleter) printPreviews(ctx context.Context, targets []Target) error {
	deleted := map[meta.ObjectReference]bool{}
	remains := func(ref meta.ObjectReference) bool { return !deleted[ref] }
	return forEach(ctx, d.Registry, withoutChildren(targets), func(t Target) error {
		consequences, err := d.preview(ctx, t)
		if client.IsNotFound(err) && d.ignoreNotFound {
			return nil
		}
		users := client.UsedBy(err)
		becomesUnused := d.wait && len(users) > 0 && !slices.ContainsFunc(users, remains)
		if becomesUnused {
			consequences = []meta.Consequence{{Effect: meta.EffectDelete, Kind: t.Kind.Kind, Parent: t.Parent, Name: t.Name, Message: "once it is unused"}}
		} else if err != nil {
			return err
		}
		d.Printf("%s deleted (dry run)\n", t)
		for _, c := range consequences {
			d.Printf("  would %s\n", c)
			if c.Effect == meta.EffectDelete || c.Effect == meta.EffectDeleteDisk {
				deleted[meta.ObjectReference{Kind: c.Kind, Parent: c.Parent, Name: c.Name}] = true
			}
		}
		return nil
	})
}

// withoutChildren returns the targets that are not deleted together with a parent among them.
func withoutChildren(targets []Target) []Target {
	return slices.DeleteFunc(slices.Clone(targets), func(t Target) bool { return slices.Contains(targets, t.parent()) })
}

func (t Target) parent() Target { return Target{Kind: t.Kind.parent, Name: t.Parent} }

// locate sets t.Parent if the kind's parent is optional, because an object that has a parent must be
// deleted through it.
func (t *Target) locate(ctx context.Context) error {
	if t.Kind.Parent == "" || t.Parent != "" {
		return nil
	}
	o, err := t.Get(ctx)
	if err != nil {
		return err
	}
	t.Parent = o.Metadata.Labels[t.Kind.ParentLabel]
	return nil
}
