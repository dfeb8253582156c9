package resource

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

// Goal is a state to wait for: a value of the --for flag.
type Goal string

// Goals that apply to every kind.
const (
	Ready   Goal = "ready"
	Deleted Goal = "delete"
	Created Goal = "create"
)

// Check reports whether o has reached the goal and, if not, why. A status counts only if it
// reflects the current generation.
func (g Goal) Check(o *meta.Object) (met bool, reason string) {
	s := statusOf(o)
	name, isCondition := strings.CutPrefix(string(g), "condition=")
	name, want, _ := strings.Cut(name, "=")
	want = cmp.Or(want, string(meta.ConditionTrue))
	isReady := strings.EqualFold(name, meta.ConditionReady)
	switch {
	case g == Created:
		return true, ""
	case g == Deleted:
		return false, "the resource still exists"
	case s.ObservedGeneration < o.Metadata.Generation:
		return false, fmt.Sprintf("generation %d has not been observed", o.Metadata.Generation)
	case isCondition || isReady:
		c := s.condition(name)
		if c.Type == "" {
			return false, "condition " + name + " is not set"
		}
		return strings.EqualFold(string(c.Status), want), fmt.Sprintf("%s is %s: %s", c.Type, c.Status, cmp.Or(c.Message, c.Reason))
	case strings.EqualFold(name, "active") && s.condition(meta.ConditionReady).Reason == meta.ReasonReconciling:
		// The phase may predate a change to a related object, such as a config patch.
		return false, s.condition(meta.ConditionReady).Message
	}
	status := unstructured(o.Status)
	if reportIsStale(o) {
		delete(status, "state")
	}
	return hasState(status, name)
}

// hasState reports whether status is in the state want, which is either the name of a boolean field or
// the value of a field such as phase. reason describes the fields that it compared.
func hasState(status map[string]any, want string) (met bool, reason string) {
	for field, value := range status {
		if b, ok := value.(bool); ok && strings.EqualFold(field, want) {
			return b, fmt.Sprintf("%s is %t", field, b)
		}
	}
	var states []string
	for _, field := range stateFields {
		if value, ok := status[field].(string); ok {
			met = met || strings.EqualFold(value, want)
			states = append(states, field+" is "+value)
		}
	}
	return met, strings.Join(states, ", ")
}

func (r *Registry) waitCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "wait KIND NAME... | KIND/NAME... | -f FILE",
		Short: "Wait until resources are ready, deleted, or in another state",
		Long: `Wait until resources reach the state given by --for:

  ready                     the Ready condition is True
  condition=TYPE[=STATUS]   a condition is True, or has the given status
  active, stopped, ...      the reported phase, stage, state, convergence or result
  available, ...            a boolean status field is true
  jsonpath={PATH}[=VALUE]   a field is set, or has the given value
  create                    the resource exists
  delete                    the resource no longer exists

A status counts only once it reflects the latest spec. Waiting for ready or delete fails early if
the resource is stalled, as a blocked stream is. A state, condition or field that the kind cannot have
is an error.`,
		Example: "  freehold wait tenant/prod stream/local/orders --timeout 10m\n  freehold wait -f site/\n  freehold wait tenant/prod --for=delete\n" +
			"  freehold wait vm/web --for=jsonpath='{.status.host}'=h2",
	}
	scope := r.targetFlags(cmd)
	files := r.filenameFlag(cmd)
	selected := selectionFlags(cmd)
	selected.acrossParentsFlag(cmd)
	text := cmd.Flags().String("for", string(Ready), "state to wait for")
	timeout := cmd.Flags().Duration("timeout", 15*time.Minute, "maximum time to wait; 0 checks once")
	cmdutil.CompleteFlag(cmd, "for", "ready", "active", "available", "create", "delete", "condition=", "jsonpath=")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		goal, err := parseGoal(*text)
		if err != nil {
			return cmdutil.Usagef("invalid --for=%s: %w", *text, err)
		}
		if goal == Created && (selected.all || selected.labels != "") {
			return cmdutil.Usagef("--for=create requires names or -f")
		}
		targets, err := r.selectTargets(cmd.Context(), args, *files, scope, selected, false)
		if err != nil {
			return err
		}
		if len(targets) == 0 && goal != Deleted {
			return cmdutil.ErrReported // selectTargets has printed that nothing was found
		}
		return r.waitAll(cmd.Context(), targets, goal, *timeout)
	}
	return cmd
}

func (r *Registry) waitAll(ctx context.Context, targets []Target, goal Goal, timeout time.Duration) error {
	fields, err := fieldChecks(ctx, targets, goal)
	if err != nil {
		return err
	}
	if timeout != 0 {
		var cancel context.CancelFunc
		ctx, cancel = cmdutil.WithTimeout(ctx, timeout)
		defer cancel()
	}
	check := func(o *meta.Object) (bool, string, error) {
		s := statusOf(o)
		deleting := goal == Deleted && o.Metadata.DeletionTimestamp != nil
		stallIsFatal := goal == Ready || deleting
		upToDate := s.ObservedGeneration >= o.Metadata.Generation
		if c := s.condition(meta.ConditionStalled); stallIsFatal && upToDate && c.Status == meta.ConditionTrue {
			return false, "", errors.New(cmp.Or(c.Message, c.Reason))
		}
		met, reason := goal.Check(o)
		return met, reason, nil
	}
	for _, t := range targets {
		var err error
		switch checkField := fields[t.Kind]; {
		case checkField != nil && timeout == 0:
			err = t.checkOnce(ctx, checkField)
		case checkField != nil:
			err = t.waitUntil(ctx, Query{OnRetry: r.RetryWarner()}, checkField)
		case timeout == 0:
			err = t.checkOnce(ctx, check)
		case goal == Created:
			err = t.awaitCreation(ctx)
		case t.Kind.Wait != nil:
			err = t.Kind.Wait(ctx, t.Kind.client, t.Name, goal)
		default:
			err = r.WaitUntil(ctx, t, check)
		}
		switch {
		case goal == Deleted && (err == nil || client.IsNotFound(err)):
			r.Printf("%s deleted\n", t)
		case err != nil:
			return fmt.Errorf("wait for %s: %w", t, err)
		default:
			r.Printf("%s condition met\n", t)
		}
	}
	return nil
}

func (t Target) checkOnce(ctx context.Context, check checkFunc) error {
	o, err := t.Get(ctx)
	if err != nil {
		return err
	}
	met, reason, err := check(o)
	if met || err != nil {
		return err
	}
	return fmt.Errorf("%w: %s", cmdutil.ErrTimeout, reason)
}

// awaitCreation polls, because the object's parent may not exist yet either.
func (t Target) awaitCreation(ctx context.Context) error {
	for {
		_, err := t.Get(ctx)
		if client.IsNotFound(err) && len(t.Kind.AlternateNames) > 0 {
			if found, nameErr := t.canonical(ctx); nameErr == nil && found.Name != t.Name {
				return nil
			}
		}
		if !client.IsNotFound(err) && !client.IsTransient(err) {
			return err
		}
		if ended := cmdutil.Sleep(ctx, pollInterval); ended != nil {
			return fmt.Errorf("%w: %w", ended, err)
		}
	}
}

// WaitUntil watches t until check is done or fails. A timeout error includes check's last reason.
// If the object is missing or gets deleted, the error satisfies [client.IsNotFound].
func (r *Registry) WaitUntil(ctx context.Context, t Target, check func(*meta.Object) (done bool, reason string, err error)) error {
	return t.waitUntil(ctx, Query{Brief: true, OnRetry: r.RetryWarner()}, check)
}

func (t Target) waitUntil(ctx context.Context, q Query, check checkFunc) error {
	var done bool
	var reason string
	for e, err := range t.watch(ctx, q) {
		if errors.Is(err, cmdutil.ErrTimeout) && reason != "" {
			return fmt.Errorf("%w: %s", err, reason)
		}
		if err == nil && (e.Type == meta.Added || e.Type == meta.Modified) {
			done, reason, err = check(&e.Object)
		}
		if done || err != nil {
			return err
		}
	}
	return NotFound(t.Kind.Singular, t.Name)
}
