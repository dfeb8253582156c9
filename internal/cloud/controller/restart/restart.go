// Package restart reboots machines on request.
//
// Inputs: a machine's spec.restart, its current boot, and a snapshot of its tenant.
//
// Outputs: the reboot, and its progress in spec.restart.
//
// A restart ends one specific boot. The boot ID is stored before the request is sent, over a
// connection that cannot reach a later boot, so a server crash never causes a second reboot.
package restart

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/controller/drain"
	"freehold.dev/freehold/internal/cloud/controller/healthcheck"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	pollInterval = 2 * time.Second
	nodeTimeout  = 30 * time.Second // allows for trying each API server
	// resendAfter is how long a machine may keep running before the reboot request is repeated.
	resendAfter = 2 * time.Minute
)

// Reconciler is keyed by machine name. All exported fields are required.
type Reconciler struct {
	Store  store.Store
	Access *access.Cache
	Logger *slog.Logger
	Timing cluster.Timing

	// sent maps machine names to the time of the last reboot request. It need not be durable,
	// because repeating the request within one boot is harmless.
	sent sync.Map
}

// Reconcile advances the machine's pending restart, if it has one.
func (c *Reconciler) Reconcile(ctx context.Context, name string) (reconcile.Result, error) {
	m, err := cluster.LoadMachine(ctx, c.Store, name)
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return reconcile.Result{}, err
	}
	if errors.Is(err, store.ErrNotFound) || !wantsRestart(m) {
		c.sent.Delete(name)
		return reconcile.Result{}, nil
	}
	next, err := c.step(ctx, m)
	if ctx.Err() != nil {
		return reconcile.Result{}, ctx.Err()
	}
	if err != nil {
		next.Message = access.Cause(err)
	}
	if cause := timedOut(m, next, time.Now(), c.Timing.MachineTimeout); cause != "" {
		next.FailedAt = timestamp()
		next.Message = cause
		c.sent.Delete(name)
		c.Logger.Warn("restart failed", "machine", name, "tenant", m.Labels[cloudv1.LabelTenant], "cause", cause)
	}
	return reconcile.Result{After: pollInterval}, c.record(ctx, m, next)
}

// wantsRestart reports whether m has a restart to start or finish. A deleted machine only finishes one.
func wantsRestart(m *cloud.Machine) bool {
	if !m.Spec.Restart.Pending() || !cloud.Assigned(m) {
		return false
	}
	return !m.Deleting() || m.Spec.Restart.InProgress()
}

// step performs the next action and returns the updated restart. An error means it has to wait.
func (c *Reconciler) step(ctx context.Context, m *cloud.Machine) (cloudv1.Restart, error) {
	r := *m.Spec.Restart
	tenant := m.Labels[cloudv1.LabelTenant]
	r.Message = ""
	client, err := c.Access.Client(ctx, m)
	if err != nil {
		return r, err
	}
	defer client.Close()
	boot, err := client.Boot(ctx)
	if err != nil {
		return r, err
	}
	if boot.NodeNotReady && cluster.AwaitsCNI(ctx, c.Store, m) {
		boot.Status = boot.WithoutCNI()
	}
	sentAt, sent := c.sent.Load(m.Name)
	sentRecently := sent && time.Since(sentAt.(time.Time)) < resendAfter
	switch next, message := decide(r, boot, sentRecently); next {
	case actionWait:
		r.Message = message
	case actionFinish:
		if err := c.checkNode(ctx, m, boot.ID); err != nil {
			return r, fmt.Errorf("machine has rebooted; waiting for Kubernetes: %w", err)
		}
		r.FinishedAt = timestamp()
	case actionReboot:
		if r.StartedAt == nil {
			started := r
			started.BootID = boot.ID
			started.StartedAt = timestamp()
			if err := c.start(ctx, m, started, boot.Ready); err != nil {
				return r, err
			}
			r = started
		}
		c.Logger.Info("restarting machine", "machine", m.Name, "tenant", tenant, "boot", boot.ID)
		if err := client.Reboot(ctx); err != nil {
			return r, err
		}
		c.sent.Store(m.Name, time.Now())
	}
	return r, nil
}

// checkNode returns an error unless the Node of m, if it has one, shows the given boot. Until then
// Talos reports the readiness that the Node had before the reboot.
func (c *Reconciler) checkNode(ctx context.Context, m *cloud.Machine, bootID string) error {
	s, err := cluster.Load(ctx, c.Store, m.Labels[cloudv1.LabelTenant])
	if err != nil || cluster.NodeName(m) == "" {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, nodeTimeout)
	defer cancel()
	stale := false
	err = c.Access.WithNode(ctx, s, cluster.NodeName(m), c.Timing.APIProbeTimeout, func(_ *kubeprobe.Client, n *kubeprobe.Node) error {
		stale = n.Status.NodeInfo.BootID != bootID
		if stale {
			return fmt.Errorf("the kubelet has not updated Node %s since the reboot", n.Metadata.Name)
		}
		return nil
	})
	if s.Tenant.Spec.Drain.Disabled && !stale {
		return nil // Such a tenant does not depend on the server reaching its Kubernetes API.
	}
	return err
}

type action int

const (
	actionWait action = iota
	actionReboot
	actionFinish
)

// decide returns the next action, and for actionWait the reason. sent reports whether a reboot was
// requested recently.
func decide(r cloudv1.Restart, boot machineapi.Boot, sent bool) (action, string) {
	switch rebooted := r.BootID != "" && boot.ID != r.BootID; {
	case rebooted && boot.Ready:
		return actionFinish, ""
	case rebooted:
		return actionWait, strings.Join(append([]string{"machine has rebooted but is not ready yet"}, boot.Unmet...), "; ")
	case sent:
		return actionWait, "machine is shutting down"
	}
	return actionReboot, ""
}

// timedOut returns why r has failed, or "". Requests expire so that a machine that reconnects much
// later is not rebooted unexpectedly.
func timedOut(m *cloud.Machine, r cloudv1.Restart, now time.Time, machineTimeout time.Duration) string {
	switch {
	case !r.Pending():
	case r.InProgress():
		if now.Sub(*r.StartedAt) >= machineTimeout {
			return fmt.Sprintf("timed out: machine is not ready %s after the reboot: %s", machineTimeout, r.Message)
		}
	case cluster.Disconnected(m) && min(now.Sub(*m.Status.DisconnectedAt), now.Sub(r.RequestedAt)) >= machineTimeout:
		return fmt.Sprintf("timed out: machine was unreachable for %s: %s", machineTimeout, r.Message)
	case m.Status.Drain.In(cloudv1.DrainEvicting) && m.Status.Drain.Blocked == "": // The drain has its own timeout.
	case now.Sub(r.RequestedAt) >= cloud.RestartQueueTimeout:
		return fmt.Sprintf("timed out: restart could not begin within %s: %s", cloud.RestartQueueTimeout, r.Message)
	}
	return ""
}

func timestamp() *time.Time { return new(time.Now().UTC().Truncate(time.Second)) }

// start drains m, and acquires the disruption lock by storing r. The error says what blocks the restart.
func (c *Reconciler) start(ctx context.Context, m *cloud.Machine, r cloudv1.Restart, ready bool) error {
	s, err := cluster.Load(ctx, c.Store, m.Labels[cloudv1.LabelTenant])
	if err != nil {
		return err
	}
	m = s.Machine(m.Name)
	if m == nil || m.Spec.Restart == nil || m.Spec.Restart.ID != r.ID {
		return errors.New("the machine was modified concurrently")
	}
	if blocker := disruption.RestartBlocker(s, m); blocker != "" {
		return errors.New(blocker)
	}
	if ready {
		checker := healthcheck.Checker{Store: c.Store, Access: c.Access, Timing: c.Timing}
		if err := checker.Await(ctx, s, m); err != nil {
			return err
		}
	}
	if cluster.IsControlPlane(m) {
		// Query etcd directly, because the stored statuses may be stale.
		etcd := disruption.QueryEtcd(ctx, c.Access, s.ControlPlane())
		blocker := etcd.QuorumBlocker(m, disruption.Restart, ready)
		if blocker == "" && etcd.Voting(m) {
			blocker = disruption.ScalingPair(s, m)
		}
		if blocker != "" {
			return errors.New(blocker)
		}
	}
	// Await uses s, which was read before the etcd query. If s shows that the drain has finished, the
	// quorum check above therefore came after the drain.
	if err := drain.Await(ctx, c.Store, s, m); err != nil {
		return err
	}
	return cluster.Update(ctx, c.Store, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		fresh := current.Machine(m.Name)
		if fresh == nil || !sameRestart(fresh, m) {
			return errors.New("the machine was modified concurrently")
		}
		if blocker := disruption.RestartBlocker(current, fresh); blocker != "" {
			return errors.New(blocker)
		}
		if err := current.CheckLimit(fresh); err != nil && ready {
			return err
		}
		fresh.Spec.Restart = &r
		return cloud.Machines.Update(tx, fresh)
	})
}

func sameRestart(a, b *cloud.Machine) bool {
	return a.UID == b.UID && a.Spec.Restart != nil && a.Spec.Restart.ID == b.Spec.Restart.ID && a.Labels[cloudv1.LabelTenant] == b.Labels[cloudv1.LabelTenant]
}

// record stores r, unless another restart has superseded it.
func (c *Reconciler) record(ctx context.Context, m *cloud.Machine, r cloudv1.Restart) error {
	err := c.Store.Update(ctx, func(tx store.Tx) error {
		fresh, err := cloud.Machines.Get(tx, m.Name)
		if err != nil || !sameRestart(fresh, m) {
			return err
		}
		fresh.Spec.Restart = &r
		return cloud.Machines.Update(tx, fresh)
	})
	if errors.Is(err, store.ErrNotFound) {
		return nil
	}
	return err
}
