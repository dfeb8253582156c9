package rotation

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// holders returns the machines that may have the tenant's secrets, except those that were deleted with --force.
func holders(s *cluster.Snapshot) []*cloud.Machine {
	return cluster.Filter(s.Machines, func(m *cloud.Machine) bool {
		mayBeConfigured := s.InState(m) || m.Status.Role != "" || slices.Contains(s.Apply.DirtySlots, cluster.Slot(m))
		return mayBeConfigured && !cluster.Forced(m)
	})
}

// upToDate reports whether m runs its desired configuration and version, and the rollout has moved on from it.
func upToDate(s *cluster.Snapshot, m *cloud.Machine, desired map[string]access.Desired) bool {
	d := desired[cluster.GroupOf(m)]
	changing := s.Rollout.StepOf(m.Name) != nil && s.StepHalt(m).Response != cloudv1.ResponseOverride
	if !s.InRollout(m) || changing || d.For(m, m.Status.TalosVersion).NeedsUpgrade(m.Status.TalosVersion) {
		return false
	}
	return m.Status.ConfigDigest == d.WithInstall(m).Digest
}

// awaitMachines returns the machines to contact before the next phase, or an error if one has not
// finished the current phase. None may be left behind: a worker that has missed a phase may never get a
// certificate for its Talos API again, and could then only be reinstalled.
func (r *Rotator) awaitMachines(ctx context.Context, s *cluster.Snapshot, desired map[string]access.Desired) (members []*cloud.Machine, _ error) {
	var unreachable, joiningOrLeaving []string
	outdated := false
	for _, m := range holders(s) {
		switch {
		case cluster.Disconnected(m) && r.bootedWithStagedToken(ctx, s, m):
		case cluster.Disconnected(m) && !s.Rollout.StepOf(m.Name).Active() && !m.Spec.Restart.InProgress() && !cluster.Installing(m):
			unreachable = append(unreachable, cluster.Describe(m))
		case !s.InRollout(m):
			joiningOrLeaving = append(joiningOrLeaving, cluster.Describe(m))
		case !m.Status.Connected || !upToDate(s, m, desired):
			outdated = true
		default:
			members = append(members, m)
		}
	}
	switch {
	case len(unreachable) > 0:
		return nil, fmt.Errorf(`waiting for unreachable machines: %s; start them or, if one is permanently lost, run "freehold delete machine ID --force"`,
			cluster.Summarize(unreachable))
	case len(joiningOrLeaving) > 0:
		return nil, fmt.Errorf("%w for machines to join or leave: %s", errUnderWay, cluster.Summarize(joiningOrLeaving))
	case outdated:
		return nil, fmt.Errorf("%w for the machines to be updated", errUnderWay)
	case s.Tenant.Status.Rotation.Phase == cloudv1.RotationPending:
		return members, checkPatches(members, desired)
	}
	return members, nil
}

// checkPatches returns an error if a config patch would keep a secret valid on one of the machines.
func checkPatches(machines []*cloud.Machine, desired map[string]access.Desired) error {
	for _, m := range machines {
		d := desired[cluster.GroupOf(m)]
		text, err := d.GenerateFor(m)
		if err != nil {
			return err
		}
		names, err := d.Secrets().Pinned(text)
		if err != nil {
			return err
		}
		if len(names) > 0 {
			return fmt.Errorf("a config patch sets the %s of %s; remove that setting", strings.Join(names, ", "), cluster.Describe(m))
		}
	}
	return nil
}

// stageToken gives the workers the next trustd token for their next boot. Talos accepts only one token, so
// once the control plane has changed it, a worker that boots with the old one cannot start its Talos API.
func (r *Rotator) stageToken(ctx context.Context, members []*cloud.Machine, token string) error {
	workers := cluster.Filter(members, func(m *cloud.Machine) bool { return !cluster.IsControlPlane(m) })
	return forEach(workers, "cannot stage the token on", func(m *cloud.Machine) error {
		return r.Access.Call(ctx, m, func(c *machineapi.Client) error { return c.StageTrustdToken(ctx, token) })
	})
}

// bootedWithStagedToken reports whether the disconnected machine m is a worker that has rebooted while the
// token was being staged. Its kubelet runs, but its Talos API waits for the next phase.
func (r *Rotator) bootedWithStagedToken(ctx context.Context, s *cluster.Snapshot, m *cloud.Machine) (booted bool) {
	if s.Tenant.Status.Rotation.Phase != cloudv1.RotationStaging || cluster.IsControlPlane(m) || cluster.NodeName(m) == "" {
		return false
	}
	err := r.Access.WithNode(ctx, s, cluster.NodeName(m), r.Timing.APIProbeTimeout, func(_ *kubeprobe.Client, node *kubeprobe.Node) error {
		booted = !node.Unreachable() && node.Status.NodeInfo.BootID != m.Status.BootID
		return nil
	})
	// A worker with the old token opens its API within moments of a boot.
	return err == nil && booted && r.Access.Now().Sub(*m.Status.DisconnectedAt) >= r.Timing.UnreachableAfter
}

// verify returns an error unless the machines and their API servers work with credentials from next.
func (r *Rotator) verify(ctx context.Context, s *cluster.Snapshot, members []*cloud.Machine, next *talos.Secrets) error {
	creds, err := r.Access.Issue(next)
	if err != nil {
		return err
	}
	err = forEach(members, "the credentials of the next step do not work on", func(m *cloud.Machine) error {
		return r.Access.CallWith(ctx, m, &creds.Talos, func(c *machineapi.Client) error {
			_, err := c.Status(ctx)
			return err
		})
	})
	if err != nil || !s.Tenant.Status.Rotation.Kubernetes {
		return err
	}
	// The server may be able to reach the API servers only directly, or only through the endpoint.
	serving := cluster.Filter(members, func(m *cloud.Machine) bool {
		return cluster.IsControlPlane(m) && r.Access.ProbeAPIServer(ctx, m, r.Timing.APIProbeTimeout).Ready
	})
	if len(serving) == 0 {
		creds.Kubernetes.Endpoint = cloud.EndpointOf(s.Tenant)
		return r.probe(ctx, creds.Kubernetes)
	}
	return forEach(serving, "the credentials of the next step do not work on", func(m *cloud.Machine) error { return r.probe(ctx, creds.APIServerOn(m)) })
}

func (r *Rotator) probe(ctx context.Context, target kubeprobe.Target) error {
	if result := kubeprobe.Probe(ctx, target, r.Timing.APIProbeTimeout); !result.Ready {
		return fmt.Errorf("probe the Kubernetes API: %s", result.Message)
	}
	return nil
}

// forEach calls f for all machines concurrently. It returns the first error, after failure and the machine's name.
func forEach(machines []*cloud.Machine, failure string, f func(*cloud.Machine) error) error {
	errs := make([]error, len(machines))
	cluster.ForEach(machines, func(i int, m *cloud.Machine) {
		if err := f(m); err != nil {
			errs[i] = fmt.Errorf("%s %s: %s", failure, cluster.Describe(m), access.Cause(err))
		}
	})
	return cmp.Or(errs...)
}
