// Package rollout upgrades and reconfigures running machines a few at a time. It uses the Talos API
// directly, because an apply would change all of them at once; a later apply records the result.
//
// Inputs: a snapshot, each group's desired configuration, and live observations of the machines
// and their Nodes.
//
// Outputs: changes sent to machines, each recorded first as a step in the rollout record; the updating
// stage of machines; and the [Progress] of the rollout, with the Updating condition.
package rollout

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/controller/drain"
	"freehold.dev/freehold/internal/cloud/controller/healthcheck"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	inspectTimeout = 5 * time.Second
	nodeTimeout    = 30 * time.Second // allows for trying each API server
	pollInterval   = time.Second
	maxRetryDelay  = 30 * time.Minute
)

// Updater performs rollouts. All exported fields are required. It must be closed.
type Updater struct {
	Store    store.Store
	Access   *access.Cache
	Resolver cluster.Resolver
	Logger   *slog.Logger
	Timing   cluster.Timing

	watchers watchers
}

// Step advances the tenant's rollout, if there is one, without waiting for any machine.
func (u *Updater) Step(ctx context.Context, s *cluster.Snapshot) (Progress, error) {
	machines := cluster.Filter(s.Machines, s.InRollout)
	if len(machines) == 0 {
		return upToDate(0), u.clearHold(ctx, s)
	}
	desired, err := u.Access.DesiredByGroup(ctx, s)
	if errors.Is(err, access.ErrLoading) {
		p := Progress{After: pollInterval / 2, Outdated: map[string]bool{}, Message: err.Error()}
		p.ControlPlaneBusy = true
		for _, m := range machines {
			p.Outdated[cluster.Slot(m)] = true
		}
		return p, nil
	}
	if err != nil {
		return Progress{}, err
	}
	progress, err := u.advance(ctx, s, u.newState(s, machines, desired))
	progress.JoinPatches = access.JoinPatches(s, desired)
	return progress, err
}

func (u *Updater) advance(ctx context.Context, s *cluster.Snapshot, r *state) (Progress, error) {
	pending := slices.ContainsFunc(r.nodes, (*node).pending)
	if pending {
		u.inspect(ctx, s, r)
		u.protectEndpoint(ctx, s, r)
	}
	if ctx.Err() != nil {
		return Progress{}, ctx.Err()
	}
	upgrade, err := u.trackUpgrade(ctx, s, r)
	if err != nil {
		return Progress{}, fmt.Errorf("record the upgrade: %w", err)
	}
	if !pending {
		return upToDate(0), u.clearHold(ctx, s)
	}
	r.snapshotBlocker, err = u.snapshotBlocker(ctx, s, r, upgrade.SnapshotUID)
	if err != nil {
		return Progress{}, err
	}
	d := r.decide()
	if d.requestSnapshot || slices.ContainsFunc(d.start, (*node).inService) {
		checker := healthcheck.Checker{Store: u.Store, Access: u.Access, Timing: u.Timing}
		r.failingChecks = checker.Failing(ctx, s, s.Tenant.Spec.HealthChecks, d.next...)
		r.checksWaived = overridesChecks(s, r.failingChecks)
		d = r.decide()
	}
	if d.requestSnapshot {
		if err := u.requestSnapshot(ctx, s.Tenant); err != nil {
			return Progress{}, fmt.Errorf("request an etcd snapshot: %w", err)
		}
	}
	u.confirm(ctx, s, &d, upgrade.Requested)
	u.awaitThirdMember(ctx, r, &d)
	u.planDrains(ctx, s, d.start)
	if d.start, err = u.record(ctx, s, r, d); err != nil {
		return Progress{}, err
	}
	d.hold = r.nextHold(s, d)
	if err := u.recordHold(ctx, s, d.hold, r.stillExcused(), r.released); err != nil {
		return Progress{}, err
	}
	progress := r.progress(d)
	readyToSend := cluster.Filter(d.start, func(n *node) bool { return !n.drains })
	return progress, u.sendAll(ctx, s.Tenant, readyToSend)
}

// newState builds the rollout's state from the stored machine statuses.
func (u *Updater) newState(s *cluster.Snapshot, machines []*cloud.Machine, desired map[string]access.Desired) *state {
	r := &state{
		now: time.Now(), maxUnavailable: s.Limits(), etcdWasReady: s.Tenant.Status.ControlPlaneReady,
		otherOutages: outagesOutsideRollout(s), excused: excusedMachines(s), released: releasedAddresses(s), patience: u.Timing.UnreachableAfter,
		settle: u.Timing.Settle, longestSettle: max(u.Timing.SettleControlPlane, u.Timing.SettleKubelet), timeout: u.Timing.MachineTimeout,
	}
	r.joining = cluster.Find(s.ControlPlane(), func(m *cloud.Machine) bool {
		return s.InState(m) && s.Retained(m) && m.Status.ConfigDigest == ""
	})
	for _, m := range machines {
		status := m.Status
		group := cluster.GroupOf(m)
		n := &node{
			machine: m, slot: cluster.Slot(m), group: group, controlPlane: cluster.IsControlPlane(m), desired: desired[group].WithInstall(m),
			reachable: status.Connected, healthy: status.Connected && status.Ready && status.Stage == cloudv1.StageReady,
			bootID: status.BootID, problem: status.LastError,
			step: s.Rollout.StepOf(m.Name), response: s.StepHalt(m).Response, blocker: disruption.Blocker(s, m, disruption.Update),
			pairWait: disruption.ScalingPair(s, m),
		}
		if n.blocker == "" && n.step == nil {
			n.blocker = drain.Blocker(s, m, r.now)
		}
		n.needs = n.nextChange(machineapi.Observation{
			TalosVersion: status.TalosVersion, KubernetesVersion: status.KubernetesVersion, ConfigDigest: status.ConfigDigest,
			Schematic: status.Schematic,
		})
		if n.blocker == "" && n.needs.kind == changeTalos && n.inService() {
			n.blocker = n.pairWait // Wait before the upgrade takes its snapshot.
		}
		r.nodes = append(r.nodes, n)
	}
	return r
}

// inspect refreshes the nodes that the next decision depends on: those with a step in progress, and
// the entire control plane when its next machine is to be chosen.
func (u *Updater) inspect(ctx context.Context, s *cluster.Snapshot, r *state) {
	controlPlanePending := slices.ContainsFunc(r.nodes, func(n *node) bool {
		return n.controlPlane && (n.step != nil || n.needs.kind != "")
	})
	active := r.currentControlPlane()
	choosingNext := controlPlanePending && active == nil
	cluster.ForEach(r.nodes, func(_ int, n *node) {
		isCandidate := choosingNext && n.controlPlane
		if n.reachable && (n.step != nil || isCandidate) {
			u.observe(ctx, s, n)
		}
	})
	awaitsActive := active != nil && !r.eligible(active)
	if !controlPlanePending || awaitsActive {
		return
	}
	r.etcd = disruption.QueryEtcd(ctx, u.Access, s.ControlPlane())
	voters, healthy := r.etcd.Voters()
	for _, n := range r.nodes {
		// Talos refuses to upgrade while a member is unhealthy, or if there are exactly two. Skip its
		// check in those cases, and rely on the quorum rule.
		n.force = n.controlPlane && (healthy < voters || len(r.etcd.Members) == 2)
	}
}

// observe asks n's machine for its health and versions, and derives its next change from them.
func (u *Updater) observe(ctx context.Context, s *cluster.Snapshot, n *node) {
	callCtx, cancel := context.WithTimeout(ctx, inspectTimeout)
	defer cancel()
	var o machineapi.Observation
	err := u.Access.Call(callCtx, n.machine, func(c *machineapi.Client) (err error) {
		o, err = c.ObserveSoftware(callCtx)
		return err
	})
	if err != nil {
		n.reachable = false
		n.healthy = false
		n.problem = access.Cause(err)
		return
	}
	if cluster.CNIMissing(s.Tenant) {
		o.Status = o.WithoutCNI()
	}
	n.bootID = o.BootID
	n.healthy = o.Ready && o.Stage == cloudv1.StageReady
	n.problem = strings.Join(o.Unmet, "; ")
	// An override waives the checks in Kubernetes. The user may have moved or firewalled its API.
	changeApplied := n.occupied() && !n.nextChange(o).matches(n.step)
	if n.controlPlane && n.healthy {
		// Talos reports a machine as ready as soon as the API server's container runs. Without this
		// probe, a rollout could take down one API server after another.
		api := u.Access.ProbeAPIServer(ctx, n.machine, u.Timing.APIProbeTimeout)
		n.serving = api.Ready
		if changeApplied && n.step.Serving && !api.Ready {
			n.healthy = false
			n.problem = "API server: " + api.Message
		}
	}
	if n.healthy && n.cutOff() {
		n.healthy = false
		n.problem = "Kubernetes: " + errKubeletSilent.Error()
	}
	// Without a CNI, only the Node shows whether the kubelet reports at all.
	needsNodeCheck := n.awaitsNode() || cluster.CNIMissing(s.Tenant)
	if changeApplied && n.healthy && (needsNodeCheck || n.step.Settle > 0) {
		// The stored status lags, so read the Node during a long settle time too. Such a step
		// does not wait for the read to succeed.
		err := u.checkNode(ctx, s, n.machine, o)
		if errors.Is(err, errKubeletSilent) || (err != nil && needsNodeCheck) {
			n.healthy = false
			n.problem = "Kubernetes: " + err.Error()
		}
	}
	n.needs = n.nextChange(o)
}

// response is a machine's reply to a change.
type response struct {
	reboots bool
	settle  time.Duration
	err     error
}

// sendAll sends each node its next change, and records the responses.
func (u *Updater) sendAll(ctx context.Context, t *cloud.Tenant, nodes []*node) error {
	responses := make([]response, len(nodes))
	cluster.ForEach(nodes, func(i int, n *node) {
		u.Logger.InfoContext(ctx, "updating machine", "tenant", t.Name, "machine", n.machine.Name, "slot", n.slot, "change", n.needs.kind)
		responses[i] = u.send(ctx, t, n)
	})
	if len(nodes) == 0 || ctx.Err() != nil {
		return ctx.Err()
	}
	return u.updateSteps(ctx, t, func(steps *stepWriter) {
		for i, n := range nodes {
			step := steps.Rollout.StepOf(n.machine.Name)
			switch resp := responses[i]; {
			case step == nil:
			case resp.err == nil:
				step.Sent = time.Now().UTC()
				step.Reboots = resp.reboots
				step.Settle = max(step.Settle, resp.settle)
			case errors.Is(resp.err, machineapi.ErrUnreachable):
				// The request may or may not have arrived. The next observation will show.
			default:
				drained := n.machine.Status.Drain.In(cloudv1.DrainFinished)
				steps.fail(n, access.Cause(resp.err), !drained)
			}
		}
	})
}

func (u *Updater) send(ctx context.Context, t *cloud.Tenant, n *node) (resp response) {
	if n.planErr != nil {
		return response{err: n.planErr}
	}
	if n.needs.kind == changeTalos {
		if err := u.sendKernelArgs(ctx, n); err != nil {
			return response{err: err}
		}
		if err := u.stageTrustdToken(ctx, t, n); err != nil {
			return response{err: err}
		}
		image := n.desired.Install.Installer(n.machine.Status, n.needs.talos)
		stopWatching := u.watchInstaller(t, n)
		err := u.Access.Call(ctx, n.machine, func(c *machineapi.Client) error {
			if n.force {
				return c.ForceUpgrade(ctx, image)
			}
			return c.Upgrade(ctx, image)
		})
		if err != nil {
			stopWatching()
		}
		return response{reboots: true, err: err}
	}
	resp.err = u.configure(ctx, n, func(c *machineapi.Client, config []byte) error {
		out, err := c.Configure(ctx, config)
		resp.reboots = out.Reboots
		if out.Cluster && n.controlPlane {
			resp.settle = u.Timing.SettleControlPlane
		}
		// Unless the Node will show the change, wait until Kubernetes would have noticed a kubelet that
		// has stopped reporting.
		if out.Kubelet && !out.Reboots && !n.changesNodeVersion() {
			resp.settle = max(resp.settle, u.Timing.SettleKubelet)
		}
		return err
	})
	return resp
}

// stageTrustdToken makes a worker that is upgraded during the last phase of a rotation boot with the
// token that the control plane has by then. sendKernelArgs may have replaced the staged one.
func (u *Updater) stageTrustdToken(ctx context.Context, t *cloud.Tenant, n *node) error {
	if r := t.Status.Rotation; n.controlPlane || r == nil || r.Phase != cloudv1.RotationRebooting {
		return nil
	}
	return u.Access.Call(ctx, n.machine, func(c *machineapi.Client) error { return c.StageTrustdToken(ctx, n.desired.Secrets().TrustdToken()) })
}

// configure calls f with the configuration of n's next change, and redacts that configuration's
// secrets from the machine's error message.
func (u *Updater) configure(ctx context.Context, n *node, f func(*machineapi.Client, []byte) error) error {
	config, err := n.nextConfig()
	if err != nil {
		return err
	}
	err = u.Access.Call(ctx, n.machine, func(c *machineapi.Client) error { return f(c, config) })
	if e, ok := errors.AsType[*machineapi.Error](err); ok {
		e.Message = talos.NewRedactor(config).Redact(e.Message)
	}
	return err
}
