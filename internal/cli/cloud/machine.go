package cloud

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
)

// machineSpec decodes as much of the spec as possible. The server reports invalid specs.
func machineSpec(o *meta.Object) cloudv1.MachineSpec {
	var spec cloudv1.MachineSpec
	_ = json.Unmarshal(o.Spec, &spec)
	return spec
}

func sameAddress(a, b *meta.Object) bool {
	x, errX := cloudv1.ParseMachineAddress(machineSpec(a).ManagementAddress)
	y, errY := cloudv1.ParseMachineAddress(machineSpec(b).ManagementAddress)
	return errX == nil && errY == nil && x == y
}

// hadAddress reports whether live has moved away from the address of desired.
func hadAddress(desired, live *meta.Object) bool {
	wanted, _ := cloudv1.ParseMachineAddress(machineSpec(desired).ManagementAddress)
	for _, former := range machineSpec(live).FormerAddresses {
		if address, err := cloudv1.ParseMachineAddress(former); err == nil && address == wanted {
			return true
		}
	}
	return false
}

// normalizeMachine copies the spelling of the address, and the spec fields that the server owns, from
// live to desired, so that they do not count as differences.
func normalizeMachine(_ context.Context, _ *client.Client, desired, live *meta.Object) (err error) {
	if !sameAddress(desired, live) {
		return nil
	}
	var spec cloudv1.MachineSpec
	if err := resource.DecodeStrict(desired.Spec, &spec); err != nil {
		return nil //nolint:nilerr // the server reports a malformed spec
	}
	current := machineSpec(live)
	spec.ManagementAddress = current.ManagementAddress
	spec.Connected = current.Connected
	spec.Restart = current.Restart
	desired.Spec, err = json.Marshal(spec)
	return err
}

// withTenant returns t with its parent set to the machine's tenant.
func withTenant(ctx context.Context, t resource.Target) (resource.Target, error) {
	m, err := t.Get(ctx)
	if err != nil {
		return t, err
	}
	t.Parent = m.Metadata.Labels[cloudv1.LabelTenant]
	if t.Parent == "" {
		return t, fmt.Errorf("%s is not assigned to a tenant", t)
	}
	return t, nil
}

func (a *app) machineLogsCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "machine NAME",
		Aliases: []string{"machines", "m"},
		Short:   "Print the log of a Talos service on a machine",
		Example: "  freehold logs machine prod-worker-0 --service kubelet -f --tail 20",
	}
	var o client.MachineLogOptions
	cmd.Flags().StringVar(&o.Service, "service", "machined", "Talos service, such as kubelet, etcd or apid")
	cmd.Flags().IntVar(&o.Tail, "tail", 100, "number of recent lines to print, or -1 for all")
	cmd.Flags().BoolVarP(&o.Follow, "follow", "f", false, "stream new lines")
	return a.Action(cmd, "Tenant", func(ctx context.Context, c *client.Client, t resource.Target) error {
		t, err := withTenant(ctx, t)
		if err != nil {
			return err
		}
		body, err := c.MachineLog(ctx, t.Parent, t.Name, o)
		if err != nil {
			return err
		}
		defer func() { _ = body.Close() }()
		_, err = io.Copy(a.Out, body)
		return cmp.Or(context.Cause(ctx), err)
	})
}

func (a *app) restartCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "machine NAME",
		Aliases: []string{"machines", "m"},
		Short:   "Restart machines",
		Long:    "Restart machines that belong to a tenant. Control-plane machines restart one at a time, and workers\nas maxUnavailable allows.",
		Example: "  freehold restart machine prod-worker-0 --wait",
	}
	var wait, withdraw bool
	var timeout time.Duration
	cmdutil.WaitFlags(cmd, &wait, &timeout, false, "wait until the machines are ready again")
	cmd.Flags().BoolVar(&withdraw, "cancel", false, "withdraw restarts that have not rebooted their machines yet")
	cmd.MarkFlagsMutuallyExclusive("cancel", "wait")
	request := func(ctx context.Context, c *client.Client, t resource.Target) (resource.Await, error) {
		t, err := withTenant(ctx, t)
		if err != nil {
			return nil, err
		}
		if withdraw {
			if _, err := c.CancelRestart(ctx, t.Parent, t.Name); err != nil {
				return nil, fmt.Errorf("cancel the restart of %s: %w", t, err)
			}
			a.Printf("%s restart canceled\n", t)
			return nil, nil
		}
		m, err := c.RestartMachine(ctx, t.Parent, t.Name)
		if err != nil {
			return nil, fmt.Errorf("restart %s: %w", t, err)
		}
		if !wait {
			a.Printf("%s restart requested\n", t)
			return nil, nil
		}
		return func() error { return a.awaitRestart(ctx, t, m.Spec.Restart.ID, timeout) }, nil
	}
	return a.BatchAction(cmd, resource.Batch{Parent: "Tenant", Disruptive: true, Request: request})
}

func (a *app) awaitRestart(ctx context.Context, t resource.Target, id string, timeout time.Duration) error {
	ctx, cancel := cmdutil.WithTimeout(ctx, timeout)
	defer cancel()
	err := a.WaitUntil(ctx, t, func(o *meta.Object) (bool, string, error) { return restarted(o, id) })
	if errors.Is(err, cmdutil.ErrTimeout) {
		return fmt.Errorf("restart %s: %w; a restart that has not begun stays queued, unless you withdraw it with --cancel", t, err)
	}
	if err != nil {
		return fmt.Errorf("restart %s: %w", t, err)
	}
	a.Printf("%s restarted\n", t)
	return nil
}

// restarted reports whether the machine has finished the restart with the given ID and is healthy again.
func restarted(machine *meta.Object, id string) (done bool, reason string, err error) {
	switch r := machineSpec(machine).Restart; {
	case r == nil:
		return false, "", errors.New("the restart was canceled")
	case r.ID != id:
		return true, "", nil // A later restart has superseded it.
	case r.FailedAt != nil:
		return false, "", errors.New(r.Message)
	case r.FinishedAt == nil:
		return false, cmp.Or(r.Message, "the machine is restarting"), nil
	}
	var status cloudv1.MachineStatus
	if err := json.Unmarshal(machine.Status, &status); err != nil {
		return false, "", fmt.Errorf("decode the machine's status: %w", err)
	}
	// Until the condition has caught up, the server may not have probed the machine's API server.
	ready := meta.FindCondition(status.Conditions, meta.ConditionReady)
	lagging := ready != nil && (ready.Reason == cloudv1.ReasonRestarting || ready.Reason == cloudv1.ReasonNotHealthy)
	return status.Connected && status.Ready && !lagging, cmp.Or(status.LastError, "the machine is not ready yet"), nil
}
