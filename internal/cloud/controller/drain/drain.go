// Package drain moves pods off a machine before it is rebooted or removed, and uncordons its Node
// afterward.
//
// Inputs: a machine's status.drain, which an operation sets with [Begin] or [Await]; a snapshot of
// its tenant; and the Node and its pods.
//
// Outputs: cordons and evictions, and their progress in status.drain.
//
// Only the [Reconciler] changes a Node, and only while status.drain is stored, so no crash can leave
// one cordoned. Operations never release a drain: it ends when none of them needs it.
package drain

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"sync"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	pollInterval = 2 * time.Second
	passTimeout  = 30 * time.Second
)

// Reconciler is keyed by machine name. All exported fields are required.
type Reconciler struct {
	Store  store.Store
	Access *access.Cache
	Logger *slog.Logger
	Timing cluster.Timing

	// failing maps machine names to the time since which their drain has been unable to use the
	// Kubernetes API. It need not be durable, because it only delays the report of a halt.
	failing sync.Map
}

// Reconcile makes one pass over the machine's drain, if it has one.
func (c *Reconciler) Reconcile(ctx context.Context, name string) (reconcile.Result, error) {
	m, err := cluster.LoadMachine(ctx, c.Store, name)
	if errors.Is(err, store.ErrNotFound) {
		c.failing.Delete(name)
		return reconcile.Result{}, nil
	}
	if err != nil {
		return reconcile.Result{}, err
	}
	if !m.Status.Drain.In(cloudv1.DrainEvicting) {
		c.failing.Delete(name)
	}
	if m.Status.Drain == nil || !cloud.Assigned(m) {
		return reconcile.Result{}, nil
	}
	s, err := cluster.Load(ctx, c.Store, m.Labels[cloudv1.LabelTenant])
	if err != nil {
		return reconcile.Result{}, err
	}
	m = s.Machine(name)
	if m == nil || m.Status.Drain == nil {
		return reconcile.Result{}, nil
	}
	next := c.step(ctx, s, m)
	if ctx.Err() != nil {
		return reconcile.Result{}, ctx.Err()
	}
	return reconcile.Result{After: min(pollInterval, c.Timing.ProbeInterval)}, c.record(ctx, s, m, next)
}

// step returns the next state of the drain of m, which is nil once the Node is uncordoned.
func (c *Reconciler) step(ctx context.Context, s *cluster.Snapshot, m *cloud.Machine) *cloudv1.Drain {
	ctx, cancel := context.WithTimeout(ctx, passTimeout)
	defer cancel()
	d := *m.Status.Drain
	switch {
	case d.In(cloudv1.DrainUncordoning):
		err := c.Access.WithNode(ctx, s, d.Node, c.Timing.APIProbeTimeout, func(k *kubeprobe.Client, n *kubeprobe.Node) error {
			return k.Uncordon(ctx, n)
		})
		if err == nil {
			return nil
		}
		d.Message = err.Error()
	case !needed(s, m):
		// Store this phase now and uncordon on the next pass. Otherwise an operation could assume that
		// the Node is still drained after it has been uncordoned.
		d.Phase = cloudv1.DrainUncordoning
		d.Blocked = ""
		d.Message = ""
	case d.In(cloudv1.DrainEvicting):
		out := c.evict(ctx, s, m)
		// An override covers the cause that the user saw. The API may be back, and a budget in the way.
		if halt := s.DrainHalt(m); halt.Response == cloudv1.ResponseOverride && halt.Reason == out.blocked {
			out = outcome{finished: true, message: fmt.Sprintf("overridden by %s while %s", halt.RespondedBy, out.message)}
		}
		d.Message = out.message
		d.Blocked = out.blocked
		if out.finished {
			d.Phase = cloudv1.DrainFinished
			d.FinishedAt = new(time.Now().UTC().Truncate(time.Second))
		}
		if out.finished && d.Message != "" {
			c.Logger.WarnContext(ctx, "proceeding without a complete drain", "tenant", s.Tenant.Name, "machine", m.Name, "cause", d.Message)
		}
	}
	return &d
}

// outcome is the result of one attempt to empty a Node.
type outcome struct {
	finished bool
	blocked  cloudv1.HaltReason // set if the wait has lasted long enough to be reported as a halt
	message  string             // what remains, or why the drain was skipped
}

// evict tries to empty the Node of m. No timeout finishes a drain: it only makes the drain a halt.
func (c *Reconciler) evict(ctx context.Context, s *cluster.Snapshot, m *cloud.Machine) outcome {
	if why := exemption(s, m); why != "" {
		return outcome{finished: true, message: "skipped: " + why}
	}
	d := m.Status.Drain
	var refused, terminating []string
	var silent bool
	err := c.Access.WithNode(ctx, s, d.Node, c.Timing.APIProbeTimeout, func(k *kubeprobe.Client, n *kubeprobe.Node) (err error) {
		silent = n.Unreachable()
		refused, terminating, err = evictPods(ctx, k, n, d.StartedAt)
		return err
	})
	if err != nil && !errors.Is(err, access.ErrNoCredentials) {
		return c.apiFailed(s, m, err)
	}
	c.failing.Delete(m.Name)
	switch {
	case err != nil:
		// Secrets that are unreadable, or still loading after a restart, are not an outage of the Kubernetes API.
		return outcome{message: "waiting for the server: " + err.Error()}
	case len(refused)+len(terminating) == 0:
		return outcome{finished: true}
	case silent && len(refused) == 0:
		// The budgets have allowed every eviction, and only the kubelet could complete them.
		return outcome{finished: true, message: "the kubelet is not reporting, so its evicted pods may still run"}
	case silent:
		// Pods can outlive their kubelet. Report the halt at once, because the operation may be the repair.
		return outcome{blocked: cloudv1.HaltDrainBlocked, message: "the kubelet is not reporting; waiting for pods " + cluster.Summarize(refused)}
	}
	out := outcome{message: "waiting for pods " + cluster.Summarize(append(refused, terminating...))}
	if time.Since(d.StartedAt) >= s.Tenant.Spec.Drain.Timeout() {
		out.blocked = cloudv1.HaltDrainBlocked
	}
	return out
}

// apiFailed returns the outcome of a drain that cannot use the Kubernetes API. Pods keep running
// without the API, so it waits. It soon becomes a halt, because the operation may be the API's repair.
func (c *Reconciler) apiFailed(s *cluster.Snapshot, m *cloud.Machine, err error) outcome {
	if cluster.IsControlPlane(m) && cloud.DiscardsEtcd(s.Restore) {
		return outcome{finished: true, message: "skipped: etcd is being restored"}
	}
	out := outcome{message: "waiting for the Kubernetes API: " + err.Error()}
	since, _ := c.failing.LoadOrStore(m.Name, time.Now())
	if m.Status.Drain.Blocked == cloudv1.HaltAPIUnreachable || time.Since(since.(time.Time)) >= c.Timing.UnreachableAfter/2 {
		out.blocked = cloudv1.HaltAPIUnreachable
	}
	return out
}

// evictPods cordons n and requests the eviction of its pods. It describes those that are still
// there.
func evictPods(ctx context.Context, client *kubeprobe.Client, n *kubeprobe.Node, since time.Time) (refused, terminating []string, _ error) {
	if err := client.Cordon(ctx, n); err != nil {
		return nil, nil, fmt.Errorf("cordon Node %s: %w", n.Metadata.Name, err)
	}
	pods, err := client.Pods(ctx, n.Metadata.Name)
	if err != nil {
		return nil, nil, fmt.Errorf("list pods: %w", err)
	}
	for _, p := range pods {
		if !p.Evictable(since) {
			continue
		}
		var err error
		if p.Metadata.DeletionTimestamp == nil {
			err = client.Evict(ctx, p)
		}
		if name := p.Metadata.Namespace + "/" + p.Metadata.Name; err != nil {
			refused = append(refused, fmt.Sprintf("%s (%s)", name, refusal(err)))
		} else {
			terminating = append(terminating, name+" (terminating)")
		}
	}
	return refused, terminating, nil
}

// refusal explains a failed eviction. For status 429 it returns the first cause, because only that
// names the PodDisruptionBudget.
func refusal(err error) string {
	if e, ok := errors.AsType[*kubeprobe.StatusError](err); ok && e.Code == http.StatusTooManyRequests && e.Details != nil && len(e.Details.Causes) > 0 {
		return e.Details.Causes[0].Message
	}
	return err.Error()
}

// record stores next, unless an operation has changed the drain or has come to need it.
func (c *Reconciler) record(ctx context.Context, s *cluster.Snapshot, m *cloud.Machine, next *cloudv1.Drain) error {
	old := *m.Status.Drain
	if next != nil && *next == old {
		return nil
	}
	return cluster.Update(ctx, c.Store, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		fresh := current.Machine(m.Name)
		if fresh == nil || !fresh.Status.Drain.In(old.Phase) {
			return nil
		}
		startsUncordon := next.In(cloudv1.DrainUncordoning) && old.Phase != next.Phase
		if startsUncordon && needed(current, fresh) {
			return nil
		}
		fresh.Status.Drain = next
		return cloud.Machines.Update(tx, fresh)
	})
}
