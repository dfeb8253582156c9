package addons

import (
	"cmp"
	"context"
	"encoding/json"
	"net/url"
	"slices"

	"k8s.io/apimachinery/pkg/labels"

	"freehold.dev/freehold/internal/cloud/addon"
)

const maxSelectorBytes = 4 << 10

type podSummary struct {
	Metadata struct{ Name, UID string }
	Status   struct {
		Conditions                               [8]condition
		InitContainerStatuses, ContainerStatuses [8]struct {
			State struct{ Waiting struct{ Reason string } }
		}
	}
}

// diagnose returns why the pods of an unhealthy workload do not run, or "" if it cannot tell.
func (k *kube) diagnose(ctx context.Context, o located) string {
	if !o.Is(addon.KindDaemonSet, addon.KindDeployment, addon.KindStatefulSet, addon.KindJob) {
		return ""
	}
	var workload struct {
		Spec struct {
			Selector struct{ MatchLabels json.RawMessage }
		}
	}
	if k.get(ctx, o.path, &workload) != nil {
		return ""
	}
	var selector labels.Set
	if raw := workload.Spec.Selector.MatchLabels; len(raw) > maxSelectorBytes || json.Unmarshal(raw, &selector) != nil {
		return ""
	}
	namespace := "/api/v1/namespaces/" + url.PathEscape(o.Namespace)
	var pods list[podSummary]
	if k.get(ctx, namespace+"/pods?limit=100&labelSelector="+url.QueryEscape(selector.String()), &pods) != nil {
		return ""
	}
	for _, pod := range pods.Items {
		if cause := pod.obstacle(); cause != "" {
			return "pod " + pod.Metadata.Name + ": " + cause + prefixed(": ", k.lastWarning(ctx, namespace, pod.Metadata.UID))
		}
	}
	return k.lastWarning(ctx, namespace, o.live.uid)
}

func (p *podSummary) obstacle() (cause string) {
	for _, c := range slices.Concat(p.Status.InitContainerStatuses[:], p.Status.ContainerStatuses[:]) {
		cause = cmp.Or(cause, c.State.Waiting.Reason)
	}
	for _, c := range p.Status.Conditions {
		if c.Status == "False" {
			cause = cmp.Or(cause, c.Reason)
		}
	}
	return cause
}

func (k *kube) lastWarning(ctx context.Context, namespacePath, uid string) string {
	var events list[struct{ Message string }]
	err := k.get(ctx, namespacePath+"/events?fieldSelector="+url.QueryEscape("type=Warning,involvedObject.uid="+clip(uid)), &events)
	if err != nil || len(events.Items) == 0 {
		return ""
	}
	return events.Items[len(events.Items)-1].Message // Their names end in the time of their creation.
}

// prefixed returns text after prefix, or "" if text is empty.
func prefixed(prefix, text string) string {
	if text == "" {
		return ""
	}
	return prefix + text
}
