package hub

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
)

// drainPoll is how often "drain node --wait" reads the rollouts.
const drainPoll = 500 * time.Millisecond

func (a *app) cordonCommand() *cobra.Command {
	cmd := &cobra.Command{Use: "node NAME", Short: "Place no further replicas on a node; its streams keep running"}
	request := func(ctx context.Context, c *client.Client, t resource.Target) (resource.Await, error) {
		return nil, a.patchNode(ctx, c, t, "cordoned", hubv1.NodePatch{Unschedulable: new(true)})
	}
	return a.BatchAction(cmd, resource.Batch{Request: request})
}

func (a *app) uncordonCommand() *cobra.Command {
	cmd := &cobra.Command{Use: "node NAME", Short: "Let a node take replicas again, and end its drain"}
	request := func(ctx context.Context, c *client.Client, t resource.Target) (resource.Await, error) {
		return nil, a.patchNode(ctx, c, t, "uncordoned", hubv1.NodePatch{Unschedulable: new(false), Drain: new(false)})
	}
	return a.BatchAction(cmd, resource.Batch{Request: request})
}

func (a *app) drainCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "node NAME",
		Short: "Move all replicas off a node",
		Long: "Move the replicas of rollouts to other nodes, and place no further ones on this one. Other streams keep\n" +
			"running, as does a replica that no node can take. The drain lasts until 'freehold uncordon node NAME'.",
		Example: "  freehold drain node edge-2 --wait",
	}
	var wait bool
	var timeout time.Duration
	cmdutil.WaitFlags(cmd, &wait, &timeout, false, "wait until the node's replicas run on other nodes; fail if one cannot start")
	request := func(ctx context.Context, c *client.Client, t resource.Target) (resource.Await, error) {
		// Read the placements first, because a replica may leave as soon as the drain begins.
		before, err := client.Rollouts(c).List(ctx, client.ListOptions{})
		if err != nil {
			return nil, fmt.Errorf("list rollouts: %w", err)
		}
		if err := a.patchNode(ctx, c, t, "is draining", hubv1.NodePatch{Drain: new(true)}); err != nil || !wait {
			return nil, err
		}
		return func() error {
			ctx, cancel := cmdutil.WithTimeout(ctx, timeout)
			defer cancel()
			if err := a.awaitDrain(ctx, c, t.Name, rolloutsOn(before.Items, t.Name)); err != nil {
				return fmt.Errorf("drain node %s: %w", t.Name, err)
			}
			a.Printf("%s drained\n", t)
			return nil
		}, nil
	}
	return a.BatchAction(cmd, resource.Batch{Disruptive: true, Before: cordonFirst, Request: request})
}

func (a *app) patchNode(ctx context.Context, c *client.Client, t resource.Target, outcome string, patch hubv1.NodePatch) error {
	if _, err := c.Hub().PatchNode(ctx, t.Name, patch, client.MutationOptions{}); err != nil {
		return err
	}
	a.Printf("%s %s\n", t, outcome)
	return nil
}

func (a *app) awaitDrain(ctx context.Context, c *client.Client, node string, moved []string) error {
	shown := ""
	for {
		rollouts, err := client.Rollouts(c).List(ctx, client.ListOptions{})
		if err != nil {
			return err
		}
		waiting, warnings := drainProgress(rollouts.Items, node)
		if waiting == "" {
			waiting, err = replacementProgress(rollouts.Items, moved, node)
		}
		if waiting == "" {
			for _, warning := range warnings {
				a.Notef("Warning: %s\n", warning)
			}
			return err
		}
		if waiting != shown {
			a.Notef("%s\n", waiting)
			shown = waiting
		}
		if err := cmdutil.Sleep(ctx, drainPoll); err != nil {
			return fmt.Errorf("%w: %s", err, waiting)
		}
	}
}

// drainProgress returns what the drain of a node waits for, or "", and what stopped replicas leave there.
func drainProgress(rollouts []hubv1.Rollout, node string) (waiting string, warnings []string) {
	for _, r := range rollouts {
		if r.Status.Replicas == nil {
			continue
		}
		for _, p := range r.Status.Replicas.Placements {
			text := fmt.Sprintf("rollout %s on node %s: %s", r.Metadata.Name, node, cmp.Or(p.Message, string(p.State)))
			switch {
			case p.Node != node || p.State == hubv1.PlacementCompleted:
			case p.State == hubv1.PlacementStopped:
				warnings = append(warnings, text)
			default:
				waiting = cmp.Or(waiting, text)
			}
		}
	}
	return waiting, warnings
}

// rolloutsOn returns the names of the rollouts that have a replica to move off the node.
func rolloutsOn(rollouts []hubv1.Rollout, node string) (names []string) {
	for _, r := range rollouts {
		if waiting, _ := drainProgress([]hubv1.Rollout{r}, node); waiting != "" {
			names = append(names, r.Metadata.Name)
		}
	}
	return names
}

// replacementProgress returns what the rollouts that have moved off a node wait for, or "" if all their
// replicas run. It returns an error if a replica has failed.
func replacementProgress(rollouts []hubv1.Rollout, moved []string, node string) (waiting string, err error) {
	for _, r := range rollouts {
		name, replicas := r.Metadata.Name, r.Status.Replicas
		if !slices.Contains(moved, name) || replicas == nil || replicas.Running >= replicas.Desired {
			continue
		}
		detail := r.Status.Message
		for _, p := range replicas.Placements {
			if p.State == hubv1.PlacementFailed {
				return "", fmt.Errorf("rollout %s has left node %s, but its replica on node %s failed: %s", name, node, p.Node, p.Message)
			}
			if p.State == hubv1.PlacementStarting {
				detail = fmt.Sprintf("node %s: %s", p.Node, cmp.Or(p.Message, string(p.State)))
			}
		}
		waiting = cmp.Or(waiting, fmt.Sprintf("waiting for the replicas of rollout %s to run: %s", name, detail))
	}
	return waiting, nil
}

// cordonFirst keeps the drain of one node from moving anything to another that is about to be drained.
func cordonFirst(ctx context.Context, c *client.Client, targets []resource.Target) error {
	for _, t := range targets[1:] {
		// The drain reports a missing node.
		if _, err := c.Hub().PatchNode(ctx, t.Name, hubv1.NodePatch{Unschedulable: new(true)}, client.MutationOptions{}); err != nil && !client.IsNotFound(err) {
			return fmt.Errorf("cordon %s: %w", t, err)
		}
	}
	return nil
}
