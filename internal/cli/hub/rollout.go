package hub

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

func normalizeRollout(_ context.Context, _ *client.Client, desired, _ *meta.Object) error {
	desired.Spec = encodeConfig(desired.Spec)
	return nil
}

// inlineRolloutConfig replaces spec.configVersion with its content.
func inlineRolloutConfig(ctx context.Context, c *client.Client, o *meta.Object) error {
	var spec hubv1.RolloutSpec
	if err := json.Unmarshal(o.Spec, &spec); err != nil {
		return fmt.Errorf("decode rollout %s: %w", o.Metadata.Name, err)
	}
	version, err := c.Hub().Config(ctx, spec.ConfigVersion)
	if err != nil {
		return fmt.Errorf("read the config of rollout %s: %w", o.Metadata.Name, err)
	}
	spec.Engine, spec.Config = version.Engine, version.Content
	spec.ConfigVersion = ""
	o.Spec, err = json.Marshal(spec)
	return err
}

// RolloutCommands returns the subcommands of "rollout".
func RolloutCommands(r *resource.Registry) []*cobra.Command {
	a := &app{r}
	setState := func(state hubv1.RolloutState) func(*hubv1.Rollout) error {
		return func(r *hubv1.Rollout) error {
			if r.Spec.State == hubv1.RolloutStateCanceled && state == hubv1.RolloutStatePaused {
				return fmt.Errorf("rollout %s is canceled; to start it again: freehold rollout resume %[1]s", r.Metadata.Name)
			}
			if r.Spec.State == state && r.Status.Failure != nil && state == hubv1.RolloutStateRunning {
				return fmt.Errorf("rollout %s has rolled back; to try again: freehold rollout retry %[1]s", r.Metadata.Name)
			}
			r.Spec.State = state
			return nil
		}
	}
	return []*cobra.Command{
		a.rolloutStartCommand(),
		rejectOtherKinds(a.rolloutStatusCommand(), "wait"),
		rejectOtherKinds(a.rolloutRestartCommand(), "restart"),
		cmdutil.Unsupported("undo",
			"for a rollout:  freehold rollout start NAME -f EARLIER-FILE", "for a stream:   freehold rollback stream NODE/NAME"),
		cmdutil.Unsupported("history",
			"for a rollout:  freehold events --for rollout/NAME", "for a stream:   freehold describe stream NODE/NAME",
			"for configs:    freehold get config-versions"),
		a.rolloutChangeCommand("accept", "accepted", "Continue a rollout despite the reason for which it halted", acceptHalt),
		a.rolloutChangeCommand("pause", "paused", "Stop changing nodes until the rollout is resumed", setState(hubv1.RolloutStatePaused)),
		a.rolloutChangeCommand("resume", "resumed", "Continue a paused or canceled rollout", setState(hubv1.RolloutStateRunning)),
		a.rolloutChangeCommand("cancel", "canceled", "End a rollout and leave every node as it is", setState(hubv1.RolloutStateCanceled)),
		a.rolloutChangeCommand("retry", "retried", "Repeat a rollout that rolled back, or update its failed, reverted and overridden nodes", func(r *hubv1.Rollout) error {
			r.Spec.State = hubv1.RolloutStateRunning
			r.Spec.Retries++
			return nil
		}),
	}
}

// rejectOtherKinds makes cmd point to verb if it is given a stream, VM or machine, as kubectl's would be.
func rejectOtherKinds(cmd *cobra.Command, verb string) *cobra.Command {
	cmd.PreRunE = func(_ *cobra.Command, args []string) error {
		if !strings.Contains(strings.Join(args, " "), "/") {
			return nil // a rollout may be named like a kind
		}
		kind, _, _ := strings.Cut(args[0], "/")
		switch strings.TrimSuffix(kind, "s") {
		case "stream", "vm", "virtual-machine", "machine":
			return cmdutil.Usagef("this command takes a rollout; use 'freehold %s %s'", verb, strings.Join(args, " "))
		}
		return nil
	}
	return cmd
}

// rolloutCommand sets up a command whose argument is NAME or rollout/NAME.
func (a *app) rolloutCommand(cmd *cobra.Command, run func(ctx context.Context, c *client.Client, name string) error) *cobra.Command {
	cmd.Args = func(cmd *cobra.Command, args []string) error {
		return cmdutil.ExactArgs("NAME")(cmd, cmdutil.TrimKind("rollout", args, 1))
	}
	cmd.ValidArgsFunction = a.CompleteNames("rollout", nil)
	cmd.RunE = a.WithClient(func(ctx context.Context, c *client.Client, args []string) error {
		return run(ctx, c, cmdutil.TrimKind("rollout", args, 1)[0])
	})
	return cmd
}

func (a *app) rolloutChangeCommand(verb, outcome, short string, change func(*hubv1.Rollout) error) *cobra.Command {
	cmd := &cobra.Command{Use: verb + " NAME", Short: short}
	request := func(ctx context.Context, c *client.Client, t resource.Target) (resource.Await, error) {
		name := t.Name
		_, err := client.Rollouts(c).Modify(ctx, name, change)
		if err != nil {
			return nil, err
		}
		a.Printf("rollout/%s %s\n", name, outcome)
		return nil, nil
	}
	return a.BatchAction(cmd, resource.Batch{Kind: "rollout", Request: request})
}

func (a *app) rolloutStartCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "start NAME",
		Short: "Publish a configuration and roll it out",
		Long: `Publish a configuration and roll it out as the stream NAME. A new rollout needs --selector or --replicas,
and has the default strategy. An existing one keeps its strategy, and its selector unless --selector
replaces it, and is resumed if it is paused or canceled. To set the strategy, use a Rollout manifest.`,
		Example: "  freehold rollout start orders -f orders.yaml --selector region=eu --wait",
	}
	configVersion := a.configSourceFlags(cmd, "")
	selector := cmd.Flags().StringP("selector", "l", "", "label selector for the nodes; '' selects all")
	replicas := cmd.Flags().Int("replicas", 0, "run on this many of the selected nodes, and move when one fails; default: unchanged, or all nodes")
	var wait bool
	var timeout time.Duration
	cmdutil.WaitFlags(cmd, &wait, &timeout, false, "show progress until the rollout ends")
	return a.rolloutCommand(cmd, func(ctx context.Context, c *client.Client, name string) error {
		selected := cmd.Flags().Changed("selector")
		var count *int
		if cmd.Flags().Changed("replicas") {
			count = replicas
		}
		mayCreate := selected || count != nil
		if _, err := client.Rollouts(c).Get(ctx, name); client.IsNotFound(err) && !mayCreate {
			return cmdutil.Usagef("a new rollout requires --selector or --replicas; use --selector '' for all nodes")
		}
		version, err := configVersion(ctx, c.Hub())
		if err != nil {
			return err
		}
		outcome := "configured"
		_, err = client.Rollouts(c).Modify(ctx, name, func(r *hubv1.Rollout) error {
			if selected {
				r.Spec.Selector = *selector
			}
			r.Spec.Replicas = cmp.Or(count, r.Spec.Replicas)
			// Starting the version that failed is a request to retry it.
			if r.Spec.ConfigVersion == version && (r.Status.Failure != nil || r.Status.Reverted != nil) {
				r.Spec.Retries++
			}
			if r.Spec.State == hubv1.RolloutStatePaused || r.Spec.State == hubv1.RolloutStateCanceled {
				outcome = "configured and resumed"
			}
			r.Spec.ConfigVersion = version
			r.Spec.State = hubv1.RolloutStateRunning
			return nil
		})
		if client.IsNotFound(err) && mayCreate {
			outcome = "created"
			_, err = client.Rollouts(c).Create(ctx, &hubv1.Rollout{
				Metadata: meta.Metadata{Name: name},
				Spec:     hubv1.RolloutSpec{Selector: *selector, Replicas: count, ConfigVersion: version},
			})
		}
		if err != nil {
			return err
		}
		a.Printf("rollout/%s %s\n", name, outcome)
		if !wait {
			return nil
		}
		return a.followRollout(ctx, c, &rolloutProgress{name: name, wait: true}, timeout)
	})
}

func acceptHalt(r *hubv1.Rollout) error {
	switch halt := r.Status.Halt; {
	case halt == nil:
		return fmt.Errorf("rollout %s has not halted: %s", r.Metadata.Name, r.Status.Message)
	case !halt.Acceptable():
		return fmt.Errorf("rollout %s cannot continue past a failure: %s", r.Metadata.Name, r.Status.Message)
	}
	r.Spec.Accepts++
	return nil
}

func (a *app) rolloutRestartCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "restart NAME",
		Short: "Restart the streams of a rollout in waves",
		Long: `Restart the streams of a rollout, so that they read their variables and secrets again. The restart uses
the rollout's canary, waves and soak time, and halts if a node fails. It skips completed jobs and streams
that were stopped or changed by hand. It waits while the rollout is paused or is updating its nodes.`,
		Example: "  freehold rollout restart orders --wait",
	}
	var wait bool
	var timeout time.Duration
	cmdutil.WaitFlags(cmd, &wait, &timeout, false, "show progress until the restart ends")
	request := func(ctx context.Context, c *client.Client, t resource.Target) (resource.Await, error) {
		name := t.Name
		_, err := client.Rollouts(c).Modify(ctx, name, func(r *hubv1.Rollout) error {
			if r.Spec.State == hubv1.RolloutStateCanceled {
				return fmt.Errorf("rollout %s is canceled and manages no stream; to start it again: freehold rollout resume %[1]s", name)
			}
			if r.Status.Failure != nil && r.Status.Stable.Revision == 0 {
				return fmt.Errorf("rollout %s has rolled back its only version; to try again: freehold rollout retry %[1]s", name)
			}
			r.Spec.Restarts++
			return nil
		})
		if err != nil {
			return nil, err
		}
		a.Printf("rollout/%s restart requested\n", name)
		a.noteHaltedRotations(ctx, c, name)
		if !wait {
			return nil, nil
		}
		return func() error {
			return a.followRollout(ctx, c, &rolloutProgress{name: name, wait: true, restart: true}, timeout)
		}, nil
	}
	return a.BatchAction(cmd, resource.Batch{Kind: "rollout", Request: request})
}

func (a *app) rolloutStatusCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "status NAME",
		Short: "Show the progress of a rollout until it ends",
		Long: `Show the progress of a rollout until it ends. The exit status is 0 if it completed, and 1 if it rolled
back, halted, was canceled, has failed or conflicting nodes, or has not ended in time. If a restart is
in progress, the command reports its result instead of an earlier rollback.`,
		Example: "  freehold apply -f rollout.yaml && freehold rollout status orders",
	}
	var wait bool
	var timeout time.Duration
	cmdutil.WaitFlags(cmd, &wait, &timeout, true, "wait until the rollout ends")
	return a.rolloutCommand(cmd, func(ctx context.Context, c *client.Client, name string) error {
		return a.followRollout(ctx, c, &rolloutProgress{name: name, wait: wait}, timeout)
	})
}

// followRollout shows a rollout's progress on standard error and its outcome on standard output.
func (a *app) followRollout(ctx context.Context, c *client.Client, p *rolloutProgress, timeout time.Duration) error {
	name := p.name
	ctx, cancel := cmdutil.WithTimeout(ctx, timeout)
	defer cancel()
	if _, err := client.Rollouts(c).Get(ctx, name); err != nil {
		return err
	}
	p.started = a.Now()
	err := ui.NewScreen(a.Err, a.Getenv).Follow(ctx, a.Now, p, func(ctx context.Context, send func(ui.Update)) error {
		for e, err := range client.Rollouts(c).Watch(ctx, client.WatchOptions{Name: name, OnRetry: ui.RetryWarner(send)}) {
			switch {
			case err != nil:
				return err
			case e.Type == meta.Deleted:
				return fmt.Errorf("rollout %s was deleted", name)
			case e.Type != meta.Bookmark && e.Object.Status.ObservedGeneration >= e.Object.Metadata.Generation:
				send(func(time.Time) []ui.Note { return p.observe(&e.Object.Status) })
			}
		}
		return nil
	})
	a.Notef("%s", comparisonTable(p.status.Comparisons))
	switch {
	case err == nil && p.restartsStable():
		s := &p.status
		a.Printf("rollout/%s restarted: %s runs on %d of %d nodes; %s remains rolled back\n",
			name, s.Stable.ConfigVersion, s.Nodes.Updated, s.Nodes.Total, s.Current.ConfigVersion)
	case err == nil:
		a.Printf("rollout/%s completed: %s\n", name, p.status.Message)
	case errors.Is(err, context.Canceled):
		a.Notef("\nThe rollout continues on the server. To resume waiting:\n  freehold rollout status %s\n", name)
	case errors.Is(err, cmdutil.ErrTimeout):
		return fmt.Errorf("rollout %s: %w: %s", name, err, cmp.Or(p.status.Message, "the server has not observed it yet"))
	}
	return err
}

// rolloutProgress is the [ui.Model] of a rollout.
type rolloutProgress struct {
	name    string
	wait    bool
	started time.Time
	status  hubv1.RolloutStatus
	// restart means that the outcome is that of a restart, even if the latest version was rolled back.
	restart bool
}

// observe stores the latest status. It returns a note if the message or the node counts changed.
func (p *rolloutProgress) observe(s *hubv1.RolloutStatus) []ui.Note {
	old := p.status
	p.status = *s
	s = &p.status
	if old.Phase == "" && s.Phase == hubv1.RolloutRestarting {
		p.restart = true
	}
	if p.restartsStable() && s.Phase == hubv1.RolloutRolledBack {
		// The server describes the rollback again as soon as the restart has ended.
		s.Nodes.Updated, s.Nodes.Restored = s.Nodes.Restored, 0
		s.Message = "the restart has ended"
	}
	if old.Message == s.Message && old.Nodes == s.Nodes {
		return nil
	}
	return []ui.Note{ui.Notef("%s; %s", rolloutCounts(s.Nodes), s.Message)}
}

// restartsStable reports whether p follows a restart of the version that a rollback has restored.
func (p *rolloutProgress) restartsStable() bool {
	return p.restart && p.status.Failure != nil && p.status.Stable.Revision > 0
}

// restartError returns the problem that remains after a restart has ended, or nil.
func (p *rolloutProgress) restartError() error {
	var problem string
	switch s := &p.status; {
	case s.Nodes.Failed+s.Nodes.Conflicting > 0 && len(s.Problems) > 0:
		problem = fmt.Sprintf("node %s: %s", s.Problems[0].Node, s.Problems[0].Message)
	case s.Replicas != nil && s.Replicas.Running < s.Replicas.Desired:
		problem = fmt.Sprintf("%d of %d replicas running", s.Replicas.Running, s.Replicas.Desired)
	default:
		return nil
	}
	return fmt.Errorf("restart rollout %s: %s\n  fix the cause, then: freehold rollout restart %[1]s", p.name, problem)
}

func (p *rolloutProgress) conditionIsTrue(conditionType string) bool {
	c := meta.FindCondition(p.status.Conditions, conditionType)
	return c != nil && c.Status == meta.ConditionTrue
}

func (p *rolloutProgress) Done() (bool, error) {
	switch s := &p.status; {
	case p.conditionIsTrue(meta.ConditionReady):
		return true, nil
	case s.Phase == hubv1.RolloutRolledBack && p.restartsStable():
		return true, p.restartError()
	case s.Phase == hubv1.RolloutRolledBack && s.Stable.Revision > 0:
		return true, fmt.Errorf("rollout %s: %s\n  roll out a corrected config, or keep %[3]s: freehold rollout start %[1]s --config-version %[3]s\n"+
			"  to deploy %[4]s again: freehold rollout retry %[1]s", p.name, s.Message, s.Stable.ConfigVersion, s.Current.ConfigVersion)
	case s.Phase == hubv1.RolloutRolledBack:
		return true, fmt.Errorf("rollout %s: %s\n  roll out a corrected config, or try again: freehold rollout retry %[1]s", p.name, s.Message)
	case p.conditionIsTrue(meta.ConditionStalled):
		return true, fmt.Errorf("rollout %s: %s\n  for details: freehold describe rollout %[1]s", p.name, s.Message)
	case !p.wait && s.Phase != "":
		return true, fmt.Errorf("rollout %s has not ended: %s", p.name, s.Message)
	}
	return false, nil
}

func rolloutCounts(n hubv1.RolloutNodes) string {
	var text strings.Builder
	fmt.Fprintf(&text, "%d/%d updated", n.Updated, n.Total)
	for _, c := range []struct {
		n     int
		state string
	}{
		{n.Soaking, "soaking"}, {n.Updating, "updating"}, {n.Restored, "unchanged or restored"}, {n.Failed, "failed"},
		{n.Offline, "offline"}, {n.Overridden, "overridden"}, {n.Conflicting, "conflicting"},
	} {
		if c.n > 0 {
			fmt.Fprintf(&text, ", %d %s", c.n, c.state)
		}
	}
	return text.String()
}

func (p *rolloutProgress) Lines(screen *ui.Screen, now time.Time) []string {
	s := &p.status
	elapsed := now.Sub(p.started)
	mark := screen.Spinner(elapsed)
	if done, err := p.Done(); done && err == nil {
		mark = screen.Paint(ui.Green, "✓")
	} else if done {
		mark = screen.Paint(ui.Red, "✗")
	}
	version, phase := s.Current.ConfigVersion, string(s.Phase)
	if p.restartsStable() {
		version, phase = s.Stable.ConfigVersion, "restart"
	}
	return []string{
		fmt.Sprintf("%s %s  %s  %s  %s", mark, screen.Paint(ui.Bold, "rollout "+p.name), version, phase, screen.Paint(ui.Dim, ui.Elapsed(elapsed))),
		"    " + rolloutBar(screen, s.Nodes) + "  " + rolloutCounts(s.Nodes),
		"    " + strings.Join(strings.Fields(s.Message), " "), // an error may span lines
	}
}

// rolloutBar draws the updated, active and failed nodes as shares of all nodes.
func rolloutBar(screen *ui.Screen, n hubv1.RolloutNodes) string {
	const width = 30
	var bar strings.Builder
	nodes, drawn := 0, 0
	add := func(count int, style, cell string) {
		nodes += count
		end := nodes * width / max(n.Total, 1)
		if count > 0 {
			end = max(end, drawn+1) // draw at least one cell, even for one node among thousands
		}
		end = min(max(end, drawn), width)
		bar.WriteString(screen.Paint(style, strings.Repeat(cell, end-drawn)))
		drawn = end
	}
	add(n.Updated, ui.Green, "█")
	add(n.Soaking+n.Updating, ui.Yellow, "▒")
	add(n.Failed, ui.Red, "x")
	return bar.String() + screen.Paint(ui.Dim, strings.Repeat("░", width-drawn))
}
