package hub

import (
	"context"
	"time"

	"github.com/spf13/cobra"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
)

// mutation is a requested change to a stream or, if stream is empty, to a node's configuration.
type mutation struct {
	hub          client.Hub
	node, stream string
	options      client.MutationOptions
}

// submitFunc sends a mutation to the server.
type submitFunc func(context.Context, mutation) (*hubv1.StreamAccepted, error)

// mutationCommand sets up a command that starts an operation on each of several streams or nodes, and
// can wait for them.
func (a *app) mutationCommand(cmd *cobra.Command, batch resource.Batch, submit submitFunc) *cobra.Command {
	batch.Request = a.requestMutation(cmd, submit)
	if cmd.Name() == "stream" {
		batch.Parent = "Node"
	}
	batch.Before = func(_ context.Context, _ *client.Client, targets []resource.Target) error {
		for _, flag := range []string{"if-generation", "idempotency-key"} {
			if len(targets) > 1 && cmd.Flags().Changed(flag) {
				return cmdutil.Usagef("--%s applies to only one %s", flag, cmd.Name())
			}
		}
		return nil
	}
	return a.BatchAction(cmd, batch)
}

// mutate defines the flags of a mutation, and returns the function that performs it on one object.
func (a *app) mutate(cmd *cobra.Command, submit submitFunc) func(context.Context, *client.Client, resource.Target) error {
	request := a.requestMutation(cmd, submit)
	return func(ctx context.Context, c *client.Client, t resource.Target) error {
		await, err := request(ctx, c, t)
		if err != nil || await == nil {
			return err
		}
		return await()
	}
}

// requestMutation defines the flags of a mutation, and returns the function that requests it.
func (a *app) requestMutation(cmd *cobra.Command, submit submitFunc) func(context.Context, *client.Client, resource.Target) (resource.Await, error) {
	var options client.MutationOptions
	cmdutil.MutationFlags(cmd, &options)
	wait := cmd.Flags().Bool("wait", false, "show progress until the change converges or fails")
	timeout := cmd.Flags().Duration("timeout", 5*time.Minute, "maximum time to wait")
	waitHealthy := false
	if cmd.Name() == "stream" {
		cmd.Flags().BoolVar(&waitHealthy, "wait-healthy", false, "like --wait, but also wait until a running version has proved healthy")
	}
	return func(ctx context.Context, c *client.Client, t resource.Target) (resource.Await, error) {
		m := mutation{hub: c.Hub(), node: t.Name, options: options}
		subject := "configuration of node " + t.Name
		if t.Parent != "" {
			m.node, m.stream = t.Parent, t.Name
			subject = "stream " + hubv1.StreamName(t.Parent, t.Name)
		}
		accepted, err := submit(ctx, m)
		if err != nil {
			return nil, err
		}
		a.Printf("%s: %s accepted: %s\n", subject, accepted.IntentID, desiredText(accepted))
		if !*wait && !waitHealthy {
			return nil, nil
		}
		p := newConvergence(subject, accepted, a.Now())
		p.untilHealthy = waitHealthy && accepted.DesiredState == hubv1.StateRunning
		return func() error {
			ctx, cancel := cmdutil.WithTimeout(ctx, *timeout)
			defer cancel()
			return a.follow(ctx, m.hub, p)
		}, nil
	}
}

func (a *app) runCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "stream NODE/NAME",
		Short: "Publish a configuration and run it as a stream",
		Long: `Publish a Bento pipeline or process configuration and run it as a stream, which is created or updated.
An offline node receives the change when it reconnects. For Stream manifests, use 'freehold apply'.`,
		Example: "  freehold run stream local/orders -f orders.yaml --wait\n  freehold run stream orders -n local --config-version cfg-17",
	}
	configVersion := a.configSourceFlags(cmd, "")
	return a.Action(cmd, "Node", a.mutate(cmd, func(ctx context.Context, m mutation) (*hubv1.StreamAccepted, error) {
		version, err := configVersion(ctx, m.hub)
		if err != nil {
			return nil, err
		}
		return m.hub.SetDesiredState(ctx, m.node, m.stream, hubv1.DesiredState{State: hubv1.StateRunning, ConfigVersion: version}, m.options)
	}))
}

func (a *app) setStateCommand(state hubv1.State, summary string) *cobra.Command {
	cmd := &cobra.Command{Use: "stream NODE/NAME", Short: summary}
	return a.mutationCommand(cmd, resource.Batch{Disruptive: state != hubv1.StateRunning}, func(ctx context.Context, m mutation) (*hubv1.StreamAccepted, error) {
		// Setting a desired state would create a missing stream.
		if _, err := m.hub.Stream(ctx, m.node, m.stream); err != nil {
			return nil, err
		}
		return m.hub.SetDesiredState(ctx, m.node, m.stream, hubv1.DesiredState{State: state}, m.options)
	})
}

func (a *app) restartCommand() *cobra.Command {
	return a.mutationCommand(&cobra.Command{
		Use:   "stream NODE/NAME",
		Short: "Restart a stream",
		Long:  "Restart a stream at most once, even if messages are lost. An interrupted restart blocks the stream.",
	}, resource.Batch{Disruptive: true}, func(ctx context.Context, m mutation) (*hubv1.StreamAccepted, error) {
		return m.hub.RestartStream(ctx, m.node, m.stream, "", m.options)
	})
}

func (a *app) rollbackStreamCommand() *cobra.Command {
	cmd := &cobra.Command{Use: "stream NODE/NAME", Short: "Restore a stream's last configuration that worked"}
	return a.mutationCommand(cmd, resource.Batch{Disruptive: true}, func(ctx context.Context, m mutation) (*hubv1.StreamAccepted, error) {
		return m.hub.RollbackConfig(ctx, m.node, m.stream, m.options)
	})
}

func (a *app) rollbackNodeCommand() *cobra.Command {
	cmd := &cobra.Command{Use: "node NAME", Short: "Restore a node's last configuration that worked"}
	return a.mutationCommand(cmd, resource.Batch{Disruptive: true}, func(ctx context.Context, m mutation) (*hubv1.StreamAccepted, error) {
		return m.hub.RollbackNodeConfig(ctx, m.node, m.options)
	})
}

func (a *app) configureCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "node NAME",
		Short:   "Set a node's configuration: labels, limits, variables and secret sources",
		Long:    "Replace a node's whole configuration. To change only variables, use 'freehold set variable'.",
		Example: "  freehold configure node edge-7 -f node.yaml --wait",
	}
	configVersion := a.configSourceFlags(cmd, hubv1.EngineNode)
	return a.Action(cmd, "", a.mutate(cmd, func(ctx context.Context, m mutation) (*hubv1.StreamAccepted, error) {
		version, err := configVersion(ctx, m.hub)
		if err != nil {
			return nil, err
		}
		return m.hub.ApplyNodeConfig(ctx, m.node, version, m.options)
	}))
}
