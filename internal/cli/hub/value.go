package hub

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"k8s.io/apimachinery/pkg/labels"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

func (a *app) setSecretCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "secret NAME",
		Short: "Set or rotate a secret on the nodes that match a selector",
		Long: `Set the value of ${secret:NAME} from standard input or a file, less one trailing newline. The value
cannot be read back. A new secret needs --selector or --all-nodes. A name can have a different value
for each selector; if it has only one, the selector can be omitted.

Running streams keep the old value unless --restart is set. To remove a secret, run 'freehold delete secret'.`,
		Example: `  freehold set secret db-password -l site=berlin --from-file password.txt
  printf %s "$NEW_PASSWORD" | freehold set secret db-password --restart`,
		Args: cmdutil.ExactArgs("NAME"),
	}
	values := a.newValueEditor(cmd, hubv1.KindSecret)
	values.addSetFlags()
	file := cmd.Flags().StringP("from-file", "f", "-", "file with the value, or - for standard input")
	cmd.Flags().Bool("wait", false, "wait until all selected nodes have stored the value, and for the restarts of --restart")
	cmd.Flags().Duration("timeout", 5*time.Minute, "maximum time to wait")
	cmd.RunE = a.WithClient(func(ctx context.Context, c *client.Client, args []string) error {
		if err := hubv1.KindSecret.ValidateName(args[0]); err != nil {
			// Do not quote the argument, which may be NAME=VALUE.
			return cmdutil.Usagef("invalid secret name: %v; the value comes from standard input or --from-file", err)
		}
		value, err := a.readSecret(*file)
		if err != nil {
			return err
		}
		return values.apply(ctx, c, []variableEdit{{args[0], &value}})
	})
	return cmd
}

func (a *app) readSecret(file string) (string, error) {
	if _, echoes := ui.Terminal(a.In); echoes && file == "-" {
		return "", cmdutil.Usagef("pipe the value to standard input, or use --from-file")
	}
	name, data, err := a.ReadFile(file, hubv1.MaxSecretSize+1)
	if err != nil {
		return "", fmt.Errorf("read the secret: %w", err)
	}
	if !utf8.Valid(data) {
		return "", fmt.Errorf("%s is not UTF-8 text; encode a binary secret, for example with base64", name)
	}
	return strings.TrimSuffix(string(data), "\n"), nil
}

// valueEditor sets and removes secrets or fleet variables, which users identify by name and selector.
type valueEditor struct {
	*app
	kind hubv1.ValueKind
	// flags must include wait and timeout.
	flags             *pflag.FlagSet
	selector          string
	priority          int
	allNodes, restart bool
	immediate         bool
}

func (a *app) newValueEditor(cmd *cobra.Command, kind hubv1.ValueKind) *valueEditor {
	e := &valueEditor{app: a, kind: kind, flags: cmd.Flags()}
	e.flags.StringVarP(&e.selector, "selector", "l", "", "select current and future nodes by the labels from operators and node tokens")
	e.flags.BoolVar(&e.allNodes, "all-nodes", false, "select all current and future nodes")
	return e
}

func (e *valueEditor) addSetFlags() {
	e.flags.IntVar(&e.priority, "priority", 0, "where selectors overlap, the highest priority applies")
	e.flags.BoolVar(&e.restart, "restart", false, "restart the streams that use the value on the selected nodes, in waves that halt if one fails")
	e.flags.BoolVar(&e.immediate, "immediate", false, "with --restart, store the value on all selected nodes at once, instead of wave by wave")
}

// selects reports whether the user has selected nodes.
func (e *valueEditor) selects() bool { return e.allNodes || e.flags.Changed("selector") }

func (e *valueEditor) collection(c *client.Client) client.Collection[hubv1.FleetValueSpec, hubv1.FleetValueStatus] {
	if e.kind == hubv1.KindSecret {
		return client.Secrets(c)
	}
	return client.FleetVariables(c)
}

func (e *valueEditor) validate(edits []variableEdit) error {
	selector, err := labels.Parse(e.selector)
	switch {
	case err != nil:
		return cmdutil.Usagef("invalid --selector: %v", err)
	case e.flags.Changed("selector") && e.allNodes:
		return cmdutil.Usagef("--selector cannot be combined with --all-nodes")
	case e.flags.Changed("selector") && selector.Empty():
		return cmdutil.Usagef("--selector is empty; to select every node, use --all-nodes")
	case e.immediate && !e.restart:
		return cmdutil.Usagef("--immediate requires --restart")
	case len(edits) == 0:
		return cmdutil.Usagef("at least one variable is required")
	}
	for _, edit := range edits {
		err := e.kind.ValidateName(edit.name)
		if edit.value != nil {
			err = errors.Join(err, e.kind.ValidateValue(*edit.value))
		}
		if err != nil {
			return fmt.Errorf("%s: %w", edit.name, err)
		}
	}
	return nil
}

func (e *valueEditor) apply(ctx context.Context, c *client.Client, edits []variableEdit) error {
	if err := e.validate(edits); err != nil {
		return err
	}
	var stored []resource.Target
	restarts := &hubv1.ValueRestarts{}
	for i, edit := range edits {
		// The last write requests all restarts, so that each stream restarts once, with all values.
		restart := e.restart && i == len(edits)-1
		v, err := e.write(ctx, c, edit, restart, stored)
		if err != nil {
			return err
		}
		if v == nil {
			e.Notef("%s is not set for this selector.\n", edit.name)
			continue
		}
		t, err := e.Resolve(ctx, string(e.kind), v.Metadata.Name, nil)
		if err != nil {
			return err
		}
		if edit.value == nil {
			e.Printf("%s deleted\n", t)
			continue
		}
		e.Printf("%s set for %s\n", t, cmp.Or(v.Spec.Selector, "all nodes"))
		if restart {
			restarts = v.Status.LastRestart
			e.printRestarts(t, restarts)
		}
		stored = append(stored, t)
	}
	return e.wait(ctx, c, stored, restarts)
}

// write applies an edit. A restart includes the users of the earlier values. It returns nil if there is nothing to remove.
func (e *valueEditor) write(ctx context.Context, c *client.Client, edit variableEdit, restart bool, earlier []resource.Target) (*hubv1.FleetValue, error) {
	values := e.collection(c)
	all, err := values.List(ctx, client.ListOptions{})
	if err != nil {
		return nil, err
	}
	var found []string
	for _, v := range all.Items {
		if v.Spec.Name == edit.name && (!e.selects() || canonicalSelector(v.Spec.Selector) == canonicalSelector(e.selector)) {
			found = append(found, v.Metadata.Name)
		}
	}
	change := func(v *hubv1.FleetValue) {
		v.Spec.Value = edit.value
		if e.flags.Changed("priority") {
			v.Spec.Priority = e.priority
		}
		switch {
		case e.restart && !restart:
			v.Spec.Delivery = hubv1.DeliveryStaged
		case e.immediate:
			v.Spec.Delivery = hubv1.DeliveryImmediate
		}
		if restart {
			v.Spec.Restarts++
			for _, t := range earlier {
				v.Spec.RestartWith = append(v.Spec.RestartWith, t.Name)
			}
		}
	}
	switch {
	case len(found) > 1 && e.selects():
		return nil, fmt.Errorf("%s all set %s for this selector; delete all but one", strings.Join(found, ", "), edit.name)
	case len(found) > 1:
		return nil, fmt.Errorf("%s has several values (%s); choose one with --selector or --all-nodes", edit.name, strings.Join(found, ", "))
	case len(found) == 1 && edit.value == nil:
		return values.Delete(ctx, found[0], client.DeleteOptions{})
	case len(found) == 1:
		return values.Modify(ctx, found[0], func(v *hubv1.FleetValue) error {
			change(v)
			return nil
		})
	case edit.value == nil:
		return nil, nil
	case !e.selects():
		return nil, fmt.Errorf("%s does not exist; to create it, choose its nodes with --selector or --all-nodes", edit.name)
	}
	v := &hubv1.FleetValue{Spec: hubv1.FleetValueSpec{Name: edit.name, Selector: canonicalSelector(e.selector)}}
	v.Metadata.Name = objectName(&v.Spec, all.Items)
	change(v)
	return values.Create(ctx, v)
}

// canonicalSelector returns a form of a selector that does not depend on order or spacing.
func canonicalSelector(text string) string {
	selector, err := labels.Parse(text)
	if err != nil {
		return text
	}
	return strings.ReplaceAll(selector.String(), "==", "=")
}

var notInName = regexp.MustCompile(`[^a-z0-9]+`)

// objectName derives an unused name, such as db-password-site-berlin.
func objectName(spec *hubv1.FleetValueSpec, existing []hubv1.FleetValue) string {
	const maxBase = 58 // leaves room for a number
	base := strings.ToLower(spec.Name + " " + strings.ReplaceAll(spec.Selector, "!", " not "))
	base = notInName.ReplaceAllString(base, "-")
	base = cmp.Or(strings.Trim(base[:min(len(base), maxBase)], "-"), "value")
	name := base
	taken := func(v hubv1.FleetValue) bool { return v.Metadata.Name == name }
	for n := 2; name == "events" || slices.ContainsFunc(existing, taken); n++ { // "events" is a route
		name = fmt.Sprintf("%s-%d", base, n)
	}
	return name
}

func (e *valueEditor) printRestarts(t resource.Target, r *hubv1.ValueRestarts) {
	if r.Streams+len(r.Rollouts)+len(r.Skipped) == 0 {
		e.Printf("no running stream uses it\n")
	}
	if r.Streams > 0 {
		e.Printf("streams to restart: %d\n", r.Streams)
	}
	if len(r.Rollouts) > 0 {
		e.Printf("rollouts to restart: %s\n", strings.Join(r.Rollouts, ", "))
	}
	if r.Phase == hubv1.RestartProgressing {
		e.Printf("they restart in waves, which halt if one fails; check with 'freehold describe %s'\n", t)
	}
	for _, skipped := range r.Skipped {
		e.Notef("Not restarted: %s\n", skipped)
	}
}

// wait implements --wait. It waits for the restarts first, so that an offline node does not hide their failure.
func (e *valueEditor) wait(ctx context.Context, c *client.Client, targets []resource.Target, restarts *hubv1.ValueRestarts) error {
	if enabled, _ := e.flags.GetBool("wait"); !enabled {
		return nil
	}
	timeout, _ := e.flags.GetDuration("timeout")
	ctx, cancel := cmdutil.WithTimeout(ctx, timeout)
	defer cancel()
	if e.restart {
		if err := e.followRestarts(ctx, targets[len(targets)-1], restarts); err != nil {
			return err
		}
	}
	for _, t := range targets {
		err := e.WaitUntil(ctx, t, func(o *meta.Object) (bool, string, error) {
			ready, reason := resource.Ready.Check(o)
			if ready {
				e.Printf("%s: %s\n", t, reason)
			}
			return ready, reason, nil
		})
		if err != nil {
			return fmt.Errorf("wait for %s: %w", t, err)
		}
	}
	return nil
}

// followRestarts waits for the restarts that a write of t has requested. It fails as soon as they halt.
func (a *app) followRestarts(ctx context.Context, t resource.Target, requested *hubv1.ValueRestarts) error {
	shown := &hubv1.ValueRestarts{Skipped: requested.Skipped}
	err := a.WaitUntil(ctx, t, func(o *meta.Object) (bool, string, error) {
		var status hubv1.FleetValueStatus
		if err := json.Unmarshal(o.Status, &status); err != nil {
			return false, "", fmt.Errorf("decode the status: %w", err)
		}
		r := status.LastRestart
		switch {
		case r == nil || r.CorrelationID != requested.CorrelationID:
			return false, "", errors.New("a later request has replaced this one")
		case r.Phase == hubv1.RestartHalted || r.Phase == hubv1.RestartCanceled:
			return false, "", errors.New(r.Message)
		case r.Message != shown.Message:
			a.Notef("%s\n", r.Message)
		}
		for _, skipped := range r.Skipped {
			if !slices.Contains(shown.Skipped, skipped) {
				a.Notef("Not restarted: %s\n", skipped)
			}
		}
		shown = r
		return r.Phase == hubv1.RestartCompleted, r.Message, nil
	})
	if err != nil {
		return fmt.Errorf("restart the users of %s: %w", t, err)
	}
	return nil
}

// noteHaltedRotations names the values that may keep a restart of a rollout from passing.
func (a *app) noteHaltedRotations(ctx context.Context, c *client.Client, rollout string) {
	for _, values := range []client.Collection[hubv1.FleetValueSpec, hubv1.FleetValueStatus]{client.Secrets(c), client.FleetVariables(c)} {
		all, err := values.List(ctx, client.ListOptions{})
		if err != nil {
			continue // the restart was requested, and does not depend on the note
		}
		for _, v := range all.Items {
			r := v.Status.LastRestart
			if r != nil && r.Phase == hubv1.RestartHalted && slices.Contains(r.Rollouts, rollout) {
				a.Notef("This restart halts at any node that fails with the new value of %s. Its rotation reports: %s\n", v.Metadata.Name, r.Message)
			}
		}
	}
}

// confirmLabels sets the labels that the user has named with the value that the agent chose.
func confirmLabels(ctx context.Context, c *client.Client, node string, named map[string]*string) (bool, error) {
	n, err := c.Hub().Node(ctx, node)
	if err != nil {
		return false, err
	}
	if !slices.ContainsFunc(n.UnconfirmedLabels, func(key string) bool { return named[key] != nil }) {
		return false, nil
	}
	_, err = c.Hub().LabelNode(ctx, node, named, client.MutationOptions{})
	return true, err
}
