package kubeprobe

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// Pod holds the fields of a Kubernetes Pod that drains and rotations use.
type Pod struct {
	Metadata metav1.ObjectMeta
	Spec     struct {
		Tolerations        []Toleration
		ServiceAccountName string
		Volumes            []struct {
			Projected struct {
				Sources []struct{ ServiceAccountToken *struct{} }
			}
		}
	}
	Status struct {
		Phase      string
		Conditions []struct{ Type, Status string }
	}
}

// Toleration is one toleration of a Pod.
type Toleration struct{ Key, Effect string }

// Evictable reports whether a drain that began at the given time must evict p. It skips finished,
// mirror and DaemonSet pods, and replacements that were scheduled despite the cordon, which would
// keep coming back.
func (p Pod) Evictable(since time.Time) bool {
	_, mirror := p.Metadata.Annotations["kubernetes.io/config.mirror"]
	owner := metav1.GetControllerOf(&p.Metadata)
	daemon := owner != nil && owner.Kind == "DaemonSet"
	finished := p.Status.Phase == "Succeeded" || p.Status.Phase == "Failed"
	createdDuringDrain := !p.Metadata.CreationTimestamp.Time.Before(since)
	rescheduled := createdDuringDrain && slices.ContainsFunc(p.Spec.Tolerations, toleratesCordon)
	return !mirror && !daemon && !finished && !rescheduled
}

func toleratesCordon(t Toleration) bool {
	keyMatches := t.Key == "" || t.Key == "node.kubernetes.io/unschedulable"
	effectMatches := t.Effect == "" || t.Effect == "NoSchedule"
	return keyMatches && effectMatches
}

// Pods returns the pods on a Node.
func (c *Client) Pods(ctx context.Context, node string) ([]Pod, error) {
	var list struct{ Items []Pod }
	err := c.get(ctx, "/api/v1/pods?fieldSelector="+url.QueryEscape("spec.nodeName="+node), &list)
	return list.Items, err
}

// AllPods returns the pods of all namespaces.
func (c *Client) AllPods(ctx context.Context) (pods []Pod, _ error) {
	for next := ""; ; {
		var page struct {
			Metadata metav1.ListMeta
			Items    []Pod
		}
		if err := c.get(ctx, "/api/v1/pods?limit=500&continue="+url.QueryEscape(next), &page); err != nil {
			return nil, fmt.Errorf("list pods: %w", err)
		}
		pods = append(pods, page.Items...)
		next = page.Metadata.Continue
		if next == "" {
			return pods, nil
		}
	}
}

// String returns the pod's namespace and name.
func (p Pod) String() string { return p.Metadata.Namespace + "/" + p.Metadata.Name }

// Ready reports whether the pod's Ready condition is True.
func (p Pod) Ready() bool {
	return slices.Contains(p.Status.Conditions, struct{ Type, Status string }{"Ready", "True"})
}

// UsesAPI reports whether the pod is likely to be a client of the Kubernetes API. Such a pod mounts the
// token of a service account other than the default one, which has no permissions unless it is given some.
func (p Pod) UsesAPI() bool {
	if name := p.Spec.ServiceAccountName; name == "" || name == "default" {
		return false
	}
	for _, volume := range p.Spec.Volumes {
		for _, source := range volume.Projected.Sources {
			if source.ServiceAccountToken != nil {
				return true
			}
		}
	}
	return false
}

// ReplacedBy identifies the controller that would replace the pod after an eviction. It returns "" for
// finished, bare and mirror pods, and for those of Jobs, whose eviction counts as a failure.
func (p Pod) ReplacedBy() string {
	owner := metav1.GetControllerOf(&p.Metadata)
	if owner == nil || owner.Kind == "Job" || owner.Kind == "Node" || p.Status.Phase == "Succeeded" || p.Status.Phase == "Failed" {
		return ""
	}
	return p.Metadata.Namespace + "/" + owner.Kind + "/" + owner.Name
}

// Evict requests the eviction of p, but not of a later pod of the same name. The API refuses with
// status 429 if a PodDisruptionBudget forbids it, and with 500 if several budgets select p.
func (c *Client) Evict(ctx context.Context, p Pod) error {
	m := p.Metadata
	path := "/api/v1/namespaces/" + url.PathEscape(m.Namespace) + "/pods/" + url.PathEscape(m.Name) + "/eviction"
	return ignoreNotFound(c.do(ctx, http.MethodPost, path, "application/json", map[string]any{
		"apiVersion": "policy/v1", "kind": "Eviction", "metadata": map[string]any{"namespace": m.Namespace, "name": m.Name},
		"deleteOptions": metav1.NewPreconditionDeleteOptions(string(m.UID)),
	}, nil))
}
