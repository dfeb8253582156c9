package rollout

import (
	"context"

	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// Reboots returns the reason for each reboot that a rollout of s would cause, by machine name. s need
// not be stored. It asks the machines without changing them, and includes those that cannot answer.
func (u *Updater) Reboots(ctx context.Context, s *cluster.Snapshot) map[string]string {
	reboots := map[string]string{}
	machines := cluster.Filter(s.Machines, s.InRollout)
	if len(machines) == 0 {
		return reboots
	}
	desired, err := u.Access.DesiredByGroup(ctx, s)
	if err != nil {
		for _, m := range machines {
			reboots[m.Name] = mayReboot(err)
		}
		return reboots
	}
	nodes := u.newState(s, machines, desired).nodes
	reasons := make([]string, len(nodes))
	cluster.ForEach(nodes, func(i int, n *node) { reasons[i] = u.rebootReason(ctx, n) })
	for i, n := range nodes {
		if reasons[i] != "" {
			reboots[n.machine.Name] = reasons[i]
		}
	}
	return reboots
}

// rebootReason returns why n would be rebooted, or "" if it would not be.
func (u *Updater) rebootReason(ctx context.Context, n *node) string {
	switch {
	case n.needs.kind == "":
		return ""
	case n.needs.kind == changeTalos:
		return "installs Talos " + n.needs.target
	case !n.reachable:
		return mayReboot(machineapi.ErrUnreachable)
	}
	n.needs.kind = changeConfig // Ask about the final configuration, not about the first of two steps.
	var reboots bool
	err := u.configure(ctx, n, func(c *machineapi.Client, config []byte) (err error) {
		reboots, err = c.NeedsReboot(ctx, config)
		return err
	})
	switch {
	case err != nil:
		return mayReboot(err)
	case reboots:
		return "cannot apply its new configuration while it runs"
	}
	return ""
}

func mayReboot(cause error) string {
	return "may have to reboot, but could not be asked: " + access.Cause(cause)
}
