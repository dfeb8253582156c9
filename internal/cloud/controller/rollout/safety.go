package rollout

import (
	"context"
	"errors"
	"fmt"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// errStale means that a machine needs another change than its stored status suggests.
var errStale = errors.New("the machine has changed since it was last probed")

// confirm keeps in d.start the nodes whose next change is safe, judging by what each machine runs at
// this moment. An unsafe change halts the rollout. So does one that lowers a Kubernetes version later
// than requested.
func (u *Updater) confirm(ctx context.Context, s *cluster.Snapshot, d *decision, requested string) {
	nodes := d.start
	lowered := make([]string, len(nodes))
	errs := make([]error, len(nodes))
	cluster.ForEach(nodes, func(i int, n *node) { lowered[i], errs[i] = u.checkChange(ctx, s, n) })
	d.start = nil
	halt := func(n *node, reason cloudv1.HaltReason, subject, cause string) {
		message := fmt.Sprintf("stopped before changing %s: %s", cluster.Describe(n.machine), cause)
		d.hold = &cluster.Hold{Reason: reason, Subjects: []string{subject}, Message: message, Halted: true}
		d.blocker = message
	}
	for i, n := range nodes {
		brokenByConfig := n.step != nil && n.step.Kind != changeTalos && !n.healthy
		switch err := errs[i]; {
		case errors.Is(err, talos.ErrDowngrade) && brokenByConfig:
			// This reverts a change that has never worked, such as a mistyped image tag.
			d.start = append(d.start, n)
		case errors.Is(err, talos.ErrDowngrade), errors.Is(err, talos.ErrUnsafeChange):
			halt(n, cloudv1.HaltUnsafeChange, n.machine.Name, err.Error())
		case errors.Is(err, talos.ErrForeignSecret):
			halt(n, cloudv1.HaltUnsafeChange, n.machine.Name, fmt.Sprintf("%v; if they were replaced outside Freehold, %s; if a config patch sets them, revert it",
				err, cloud.AdoptRemedy(s.Tenant.Name)))
		case errors.Is(err, errStale), errors.Is(err, machineapi.ErrUnreachable):
			// Decide again once the machine has been probed.
		case talos.Older(requested, lowered[i]):
			halt(n, cloudv1.HaltVersionAhead, lowered[i],
				fmt.Sprintf("the machine runs Kubernetes %s, which is later than the spec's; set kubernetesVersion to %[1]s", lowered[i]))
		default:
			n.planErr = err // The step fails with this error, without changing the machine.
			d.start = append(d.start, n)
		}
	}
}

// awaitThirdMember keeps d from rebooting one of two control-plane machines while a third is wanted.
// Other changes proceed, such as that of the endpoint after the loss of its machine.
func (u *Updater) awaitThirdMember(ctx context.Context, r *state, d *decision) {
	d.start = slices.DeleteFunc(d.start, func(n *node) bool {
		if !r.holdsQuorumOfPair(n) || n.step.Active() || n.planErr != nil {
			return false
		}
		reboots, err := u.needsReboot(ctx, n)
		if errors.Is(err, machineapi.ErrUnreachable) {
			return true // Decide again once the machine has been probed.
		}
		n.planErr = err
		if reboots {
			d.blocker = n.pairWait
		}
		return reboots
	})
}

// holdsQuorumOfPair reports whether a reboot of n would stop a working etcd that is scaling from two
// members. A member can work while Talos does not report its machine as ready.
func (r *state) holdsQuorumOfPair(n *node) bool {
	return n.pairWait != "" && (n.healthy || r.etcd.Voting(n.machine))
}

// requestedKubernetes returns the next value of [cluster.Upgrade.Requested].
func (r *state) requestedKubernetes(s *cluster.Snapshot) (requested string) {
	if slices.ContainsFunc(r.nodes, func(n *node) bool { return r.unfinished(n) || n.machine.Status.ConfigDigest == "" }) {
		requested = s.Rollout.Upgrade.Requested
	}
	if halt := s.HoldHalt(); halt.Reason == cloudv1.HaltVersionAhead && halt.Response == cloudv1.ResponseOverride {
		requested = later(requested, s.Rollout.Hold.Subjects[0])
	}
	for _, n := range r.nodes {
		requested = later(requested, talos.VersionOf(n.desired.Images.Kubelet))
		requested = later(requested, talos.VersionOf(n.desired.Images.APIServer))
	}
	return requested
}

// later returns the later of two versions. Either may be empty.
func later(a, b string) string {
	if a == "" || talos.Older(a, b) {
		return b
	}
	return a
}

// checkChange returns an error if the next change of n is unsafe. Otherwise it returns the latest
// Kubernetes version on the machine that the change lowers, or "".
func (u *Updater) checkChange(ctx context.Context, s *cluster.Snapshot, n *node) (lowered string, _ error) {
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
		return "", err
	}
	config, err := n.nextConfig()
	if err != nil {
		return "", err
	}
	if err := running.CheckSecrets(config, s.RetiredSecrets()); err != nil {
		return "", err
	}
	running.PeerAddresses = peerAddresses(s, n)
	if err := running.CheckChange(config); err != nil {
		return "", err
	}
	return running.Lowered(config)
}

// peerAddresses returns [talos.Running.PeerAddresses] for n. It omits unreachable machines, whose status may be stale.
func peerAddresses(s *cluster.Snapshot, n *node) map[string]string {
	peers := map[string]string{}
	for _, m := range s.Machines {
		if m.Name == n.machine.Name || !m.Status.Connected {
			continue
		}
		for _, address := range m.Status.Network.Addresses {
			peers[address] = cluster.Describe(m)
		}
	}
	return peers
}
