package kubeprobe

import (
	"context"
	"errors"
	"fmt"

	appsv1 "k8s.io/api/apps/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
)

var errUnobserved = errors.New("its controller has not seen the update yet")

// CheckRollout returns nil once the pods of the DaemonSet or Deployment that o names are up to date and
// available. It also returns nil if that object does not exist, or is of another kind.
func (c *Client) CheckRollout(ctx context.Context, o *unstructured.Unstructured) error {
	switch o.GroupVersionKind() {
	case appsv1.SchemeGroupVersion.WithKind("DaemonSet"):
		return checkLive(ctx, c, o, checkDaemonSet)
	case appsv1.SchemeGroupVersion.WithKind("Deployment"):
		return checkLive(ctx, c, o, checkDeployment)
	}
	return nil
}

func checkLive[T any](ctx context.Context, c *Client, o *unstructured.Unstructured, check func(*T) error) error {
	path, err := c.objectPath(ctx, o)
	if err != nil {
		return err
	}
	var live T
	if err := c.get(ctx, path, &live); err != nil {
		return ignoreNotFound(err)
	}
	return check(&live)
}

func checkDaemonSet(d *appsv1.DaemonSet) error {
	if d.Status.ObservedGeneration < d.Generation {
		return errUnobserved
	}
	if d.Spec.UpdateStrategy.Type == appsv1.OnDeleteDaemonSetStrategyType {
		return nil // The user replaces its pods.
	}
	return checkPods(d.Status.NumberUnavailable, d.Status.DesiredNumberScheduled-d.Status.UpdatedNumberScheduled)
}

func checkDeployment(d *appsv1.Deployment) error {
	if d.Status.ObservedGeneration < d.Generation {
		return errUnobserved
	}
	if d.Spec.Paused {
		return nil
	}
	return checkPods(d.Status.UnavailableReplicas, d.Status.Replicas-d.Status.UpdatedReplicas)
}

func checkPods(unavailable, outdated int32) error {
	if unavailable > 0 || outdated > 0 {
		return fmt.Errorf("%d unavailable, %d outdated", unavailable, outdated)
	}
	return nil
}
