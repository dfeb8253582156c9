package kubeprobe

import (
	"context"
	"net/http"
	"net/url"
	"slices"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// Pod holds the fields of a Kubernetes Pod that a drain uses.
type Pod struct {
	Metadata metav1.ObjectMeta
	Spec     struct{ Tolerations []Toleration }
	Status   struct{ Phase string }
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
