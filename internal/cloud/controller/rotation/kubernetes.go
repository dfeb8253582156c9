package rotation

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/cloud/record"
	"freehold.dev/freehold/internal/kernel/store"
)

const kubernetesRecord record.Kind[kubernetesWork] = "rotation"

// kubernetesWork tracks what has to follow the replacement of a tenant's Kubernetes secrets.
type kubernetesWork struct {
	// Rotation is the ID of the latest rotation that has replaced them.
	Rotation string `json:"rotation,omitempty"`
	// TokenReplaced, TrustReset and PodsListed hold the mark at which that work was last done.
	TokenReplaced string `json:"tokenReplaced,omitempty"`
	TrustReset    string `json:"trustReset,omitempty"`
	PodsListed    string `json:"podsListed,omitempty"`
	// PublishedAt is when pods were first seen to be given the current CA. It is zero once they are listed.
	PublishedAt time.Time `json:"publishedAt,omitzero"`
	// Pods maps the UIDs of the pods that remain to be restarted to their controllers.
	Pods map[string]string `json:"pods,omitempty"`
}

// mark changes whenever the work has to be done again: with each rotation, and with each restore of etcd,
// which can bring back the old values.
func (w *kubernetesWork) mark(s *cluster.Snapshot) string {
	return w.Rotation + "/" + s.Bootstrap.RestoreUID
}

// track starts over if the rotation in s has just replaced the Kubernetes secrets.
func (w *kubernetesWork) track(s *cluster.Snapshot) {
	r := s.Tenant.Status.Rotation
	switch {
	case !r.Kubernetes || r.ID == w.Rotation:
	case r.Phase == cloudv1.RotationSwitchingKubernetes:
		*w = kubernetesWork{Rotation: r.ID}
	case r.Phase == cloudv1.RotationStaging, r.Phase == cloudv1.RotationComplete:
		*w = kubernetesWork{Rotation: r.ID}
		w.PodsListed = w.mark(s) // The adopted CA has already replaced the old one.
	}
}

func (r *Rotator) readWork(ctx context.Context, t *cloud.Tenant) (work kubernetesWork, err error) {
	err = r.Store.View(ctx, func(reader store.Reader) (err error) {
		work, err = kubernetesRecord.Read(reader, t.UID)
		return err
	})
	return work, err
}

func (r *Rotator) updateWork(ctx context.Context, t *cloud.Tenant, change func(*kubernetesWork)) error {
	return cluster.Update(ctx, r.Store, t, func(tx store.Tx, _ *cluster.Snapshot) error { return kubernetesRecord.Update(tx, t.UID, change) })
}

// purgeKubernetes removes the replaced credentials that Kubernetes keeps in etcd.
func (r *Rotator) purgeKubernetes(ctx context.Context, s *cluster.Snapshot, work kubernetesWork) error {
	if work.Rotation == "" || !s.Bootstrap.Done {
		return nil
	}
	rotation := s.Tenant.Status.Rotation
	mark := work.mark(s)
	oldCAInUse := acceptsOldKubernetesCA(rotation) || rotation.Phase == cloudv1.RotationRevokingKubernetes
	resetsTrust := work.TrustReset != mark && !oldCAInUse
	if work.TokenReplaced == mark && !resetsTrust {
		return nil
	}
	secrets, _, err := r.Access.TalosCredentials(ctx, s.Tenant.Name)
	if err != nil {
		return err
	}
	client, err := r.Access.Kubernetes(ctx, s, r.Timing.APIProbeTimeout)
	if err != nil {
		return fmt.Errorf("%w for the Kubernetes API: %w", errUnderWay, err)
	}
	defer client.Close()
	id, secret := secrets.BootstrapToken()
	if err := client.SetBootstrapToken(ctx, id, secret); err != nil {
		return err
	}
	if resetsTrust {
		if err := client.ResetExtensionTrust(ctx); err != nil {
			return err
		}
	}
	return r.updateWork(ctx, s.Tenant, func(w *kubernetesWork) {
		w.TokenReplaced = mark
		if resetsTrust {
			w.TrustReset = mark
		}
	})
}

// restartPods replaces the pods that use the Kubernetes API, and returns an error while any remain.
// Talos gives pods only the CA that is in use, and most programs read it only when they start. After a
// restore of etcd, pods may have started with the CA in the snapshot.
func (r *Rotator) restartPods(ctx context.Context, s *cluster.Snapshot, work kubernetesWork) error {
	listed := work.PodsListed == work.mark(s)
	finished := listed && len(work.Pods) == 0
	if work.Rotation == "" || !s.Bootstrap.Done || finished {
		return nil
	}
	client, err := r.Access.Kubernetes(ctx, s, r.Timing.APIProbeTimeout)
	if err != nil {
		return fmt.Errorf("%w for the Kubernetes API: %w", errUnderWay, err)
	}
	defer client.Close()
	if !listed {
		if err := r.awaitRootCA(ctx, s, client, work.PublishedAt); err != nil {
			return err
		}
	}
	pods, err := client.AllPods(ctx)
	if err != nil {
		return err
	}
	if !listed {
		work.Pods = apiClients(pods)
	}
	plan := planRestarts(work.Pods, pods, time.Now())
	if !listed || !maps.Equal(plan.remaining, work.Pods) {
		err := r.updateWork(ctx, s.Tenant, func(w *kubernetesWork) {
			w.PodsListed = work.mark(s)
			w.PublishedAt = time.Time{}
			w.Pods = plan.remaining
		})
		if err != nil {
			return fmt.Errorf("record the pods to restart: %w", err)
		}
	}
	return plan.carryOut(func(p kubeprobe.Pod) error { return client.Evict(ctx, p) })
}

// awaitRootCA returns an error until new pods are given the tenant's current CA, and a token that is
// signed with its current key.
//
// After a restart of the API server, a kubelet serves ConfigMaps from a stale cache for up to a minute.
// A kube-proxy that started meanwhile would be ready, but would never connect.
func (r *Rotator) awaitRootCA(ctx context.Context, s *cluster.Snapshot, client *kubeprobe.Client, publishedAt time.Time) error {
	if !publishedAt.IsZero() && time.Since(publishedAt) >= r.Timing.SettleKubelet {
		return nil
	}
	if publishedAt.IsZero() {
		if err := r.checkRootCA(ctx, s, client); err != nil {
			return err
		}
		if err := r.updateWork(ctx, s.Tenant, func(w *kubernetesWork) { w.PublishedAt = time.Now().UTC() }); err != nil {
			return fmt.Errorf("record that the CA is published: %w", err)
		}
	}
	return fmt.Errorf("%w for the kubelets to receive the new CA", errUnderWay)
}

// checkRootCA returns an error unless the control plane has switched to the current CA, and has published it.
func (r *Rotator) checkRootCA(ctx context.Context, s *cluster.Snapshot, client *kubeprobe.Client) error {
	desired, err := r.Access.DesiredByGroup(ctx, s)
	if err != nil {
		return err
	}
	outdated := func(m *cloud.Machine) bool {
		return m.Status.Connected && s.InRollout(m) && m.Status.ConfigDigest != desired[cluster.GroupOf(m)].WithInstall(m).Digest
	}
	if s.Tenant.Status.Rotation.Phase == cloudv1.RotationSwitchingKubernetes && slices.ContainsFunc(s.ControlPlane(), outdated) {
		return fmt.Errorf("%w for the control plane", errUnderWay)
	}
	secrets, _, err := r.Access.TalosCredentials(ctx, s.Tenant.Name)
	if err != nil {
		return err
	}
	published, err := client.RootCA(ctx)
	if err != nil {
		return err
	}
	if !strings.Contains(published, strings.TrimSpace(string(secrets.KubernetesCA()))) {
		return fmt.Errorf("%w for the controller manager to publish the new CA to pods", errUnderWay)
	}
	return nil
}

// apiClients returns the value of [kubernetesWork.Pods] for the pods that may have cached the CA and can be replaced.
func apiClients(pods []kubeprobe.Pod) map[string]string {
	clients := map[string]string{}
	for _, p := range pods {
		if p.UsesAPI() && p.ReplacedBy() != "" {
			clients[string(p.Metadata.UID)] = p.ReplacedBy()
		}
	}
	return clients
}

// restartPlan is the next step in restarting pods.
type restartPlan struct {
	// remaining is the next value of [kubernetesWork.Pods].
	remaining map[string]string
	// system and others have one entry for each controller with remaining pods. Those in kube-system go
	// first, because the others depend on them to be reachable at their new addresses.
	system, others []restart
}

// restart is the next pod of one controller.
type restart struct {
	pod kubeprobe.Pod
	// stopping is true while the controller's previous pod is going away.
	stopping bool
	// unready names a replacement that is not ready, or is empty.
	unready string
}

// planRestarts chooses among the live pods, given those that remained after the last step. A controller
// loses one pod at a time, and only while its new pods are ready.
func planRestarts(listed map[string]string, pods []kubeprobe.Pod, now time.Time) restartPlan {
	plan := restartPlan{remaining: map[string]string{}}
	next := map[string]kubeprobe.Pod{}
	stopping := map[string]bool{}
	unready := map[string]string{}
	for _, p := range pods {
		uid, controller := string(p.Metadata.UID), p.ReplacedBy()
		deadline := p.Metadata.DeletionTimestamp
		switch {
		case controller == "":
		case deadline != nil && now.After(deadline.Add(time.Minute)): // Its machine is down, or it has a finalizer.
		case listed[uid] != "":
			plan.remaining[uid] = controller
			stopping[controller] = stopping[controller] || deadline != nil
			if chosen, ok := next[controller]; !ok || (chosen.Ready() && !p.Ready()) {
				next[controller] = p
			}
		case !p.Ready() && deadline == nil:
			unready[controller] = p.String()
		}
	}
	for uid, controller := range listed {
		if plan.remaining[uid] == "" {
			stopping[controller] = true // Its replacement may not exist yet.
		}
	}
	for _, controller := range slices.Sorted(maps.Keys(next)) {
		step := restart{next[controller], stopping[controller], unready[controller]}
		if step.pod.Metadata.Namespace == "kube-system" {
			plan.system = append(plan.system, step)
		} else {
			plan.others = append(plan.others, step)
		}
	}
	return plan
}

// carryOut evicts the pods that are due, and returns an error while any pods remain.
func (p restartPlan) carryOut(evict func(kubeprobe.Pod) error) error {
	var obstacle error
	for _, steps := range [][]restart{p.system, p.others} {
		moving := false
		for _, step := range steps {
			switch {
			case step.stopping:
				moving = true
			case step.unready != "" && step.pod.Ready():
				obstacle = cmp.Or(obstacle, fmt.Errorf("%w for pod %s to be ready before restarting %s; to go on regardless, delete the latter with kubectl",
					errUnderWay, step.unready, step.pod))
			default:
				err := evict(step.pod)
				moving = moving || err == nil
				if err != nil {
					obstacle = cmp.Or(obstacle, fmt.Errorf("cannot restart pod %s: %w; make it evictable, or delete it with kubectl", step.pod, err))
				}
			}
		}
		if moving {
			return fmt.Errorf("%w for the pods that use the Kubernetes API to restart (%d left)", errUnderWay, len(p.remaining))
		}
	}
	return obstacle
}
