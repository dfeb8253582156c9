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

// mutationCommand sets up a stream or node command that starts an operation and can wait for it.
func (a *app) mutationCommand(cmd *cobra.Command, submit submitFunc) *cobra.Command {
	parent := ""
	if cmd.Name() == "stream" {
		parent = "Node"
	}
	return a.Action(cmd, parent, a.mutate(cmd, submit))
}

// mutate defines the flags of a mutation, and returns the function that performs it.
func (a *app) mutate(cmd *cobra.Command, submit submitFunc) func(context.Context, *client.Client, resource.Target) error {
	var options client.MutationOptions
	cmdutil.MutationFlags(cmd, &options)
	wait := cmd.Flags().Bool("wait", false, "show progress until the change converges or fails")
	timeout := cmd.Flags().Duration("timeout", 5*time.Minute, "maximum time to wait")
	waitHealthy := false
	if cmd.Name() == "stream" {
		cmd.Flags().BoolVar(&waitHealthy, "wait-healthy", false, "like --wait, but also wait until a running version has proved healthy")
	}
	return func(ctx context.Context, c *client.Client, t resource.Target) error {
		m := mutation{hub: c.Hub(), node: t.Name, options: options}
		subject := "configuration of node " + t.Name
		if t.Parent != "" {
			m.node, m.stream = t.Parent, t.Name
			subject = "stream " + hubv1.StreamName(t.Parent, t.Name)
		}
		accepted, err := submit(ctx, m)
		if err != nil {
			return err
		}
		a.Printf("%s: %s accepted: %s\n", subject, accepted.IntentID, desiredText(accepted))
		if !*wait && !waitHealthy {
			return nil
		}
		ctx, cancel := cmdutil.WithTimeout(ctx, *timeout)
		defer cancel()
		p := newConvergence(subject, accepted, a.Now())
		p.untilHealthy = waitHealthy && accepted.DesiredState == hubv1.StateRunning
		return a.follow(ctx, m.hub, p)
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
	return a.mutationCommand(cmd, func(ctx context.Context, m mutation) (*hubv1.StreamAccepted, error) {
		version, err := configVersion(ctx, m.hub)
		if err != nil {
			return nil, err
		}
		return m.hub.SetDesiredState(ctx, m.node, m.stream, hubv1.DesiredState{State: hubv1.StateRunning, ConfigVersion: version}, m.options)
	})
}

func (a *app) setStateCommand(state hubv1.State, summary string) *cobra.Command {
	cmd := &cobra.Command{Use: "stream NODE/NAME", Short: summary}
	return a.mutationCommand(cmd, func(ctx context.Context, m mutation) (*hubv1.StreamAccepted, error) {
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
	}, func(ctx context.Context, m mutation) (*hubv1.StreamAccepted, error) {
		return m.hub.RestartStream(ctx, m.node, m.stream, "", m.options)
	})
}

func (a *app) rollbackStreamCommand() *cobra.Command {
	cmd := &cobra.Command{Use: "stream NODE/NAME", Short: "Restore a stream's last configuration that worked"}
	return a.mutationCommand(cmd, func(ctx context.Context, m mutation) (*hubv1.StreamAccepted, error) {
		return m.hub.RollbackConfig(ctx, m.node, m.stream, m.options)
	})
}

func (a *app) rollbackNodeCommand() *cobra.Command {
	cmd := &cobra.Command{Use: "node NAME", Short: "Restore a node's last configuration that worked"}
	return a.mutationCommand(cmd, func(ctx context.Context, m mutation) (*hubv1.StreamAccepted, error) {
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
	return a.mutationCommand(cmd, func(ctx context.Context, m mutation) (*hubv1.StreamAccepted, error) {
		version, err := configVersion(ctx, m.hub)
		if err != nil {
			return nil, err
		}
		return m.hub.ApplyNodeConfig(ctx, m.node, version, m.options)
	})
}
