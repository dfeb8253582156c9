package rollout

import (
	"context"
	"errors"

	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// errStale means that a machine needs another change than its stored status suggests.
var errStale = errors.New("the machine has changed since it was last probed")

// confirm returns the nodes whose next change is safe, judging by what each machine runs at this
// moment. It sets the refusal of those whose change is unsafe.
func (u *Updater) confirm(ctx context.Context, nodes []*node) []*node {
	errs := make([]error, len(nodes))
	forEach(nodes, func(i int, n *node) { errs[i] = u.checkChange(ctx, n) })
	var confirmed []*node
	for i, n := range nodes {
		brokenByConfig := n.step != nil && n.step.Kind != changeTalos && !n.healthy
		switch err := errs[i]; {
		case errors.Is(err, talos.ErrDowngrade) && brokenByConfig:
			// This reverts a change that has never worked, such as a mistyped image tag.
			confirmed = append(confirmed, n)
		case errors.Is(err, talos.ErrDowngrade), errors.Is(err, talos.ErrUnsafeChange):
			n.refusal = err.Error()
		case errors.Is(err, errStale), errors.Is(err, machineapi.ErrUnreachable):
			// Decide again once the machine has been probed.
		default:
			n.planErr = err // The step fails with this error, without changing the machine.
			confirmed = append(confirmed, n)
		}
	}
	return confirmed
}

func (u *Updater) checkChange(ctx context.Context, n *node) error {
	ctx, cancel := context.WithTimeout(ctx, inspectTimeout)
	defer cancel()
	var running talos.Running
	err := u.Access.Call(ctx, n.machine, func(c *machineapi.Client) error {
		o, err := c.ObserveSoftware(ctx)
		if err != nil {
			return err
		}
		if n.nextChange(o) != n.needs {
			return errStale
		}
		running, err = c.Running(ctx)
		return err
	})
	if err != nil || n.needs.kind == changeTalos {
		return err
	}
	config, err := n.nextConfig()
	if err != nil {
		return err
	}
	return running.CheckChange(config)
}

// refusals describes the nodes whose change was found to be unsafe.
func (r *state) refusals() (refusals []string) {
	for _, n := range r.nodes {
		if n.refusal != "" {
			refusals = append(refusals, cluster.Describe(n.machine)+": "+n.refusal)
		}
	}
	return refusals
}
