package addons

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/url"
	"slices"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"

	"freehold.dev/freehold/internal/cloud/addon"
)

const (
	maxSelectorBytes = 4 << 10
	maxDiagnosedPods = 100
)

type podSummary struct {
	Metadata struct {
		Namespace, Name, UID, DeletionTimestamp string
		OwnerReferences                         [4]ownerReference
	}
	Spec   struct{ NodeName string }
	Status struct {
		Phase                                    string
		Conditions                               [8]condition
		InitContainerStatuses, ContainerStatuses [8]struct {
			Name, ContainerID string
			State             struct{ Waiting struct{ Reason string } }
		}
	}
}

func namespacePath(o located) string { return "/api/v1/namespaces/" + url.PathEscape(o.Namespace) }

// pods returns up to limit pods of a workload, or o itself if it is a Pod.
func (k *kube) pods(ctx context.Context, o located, limit int) ([]podSummary, error) {
	query := "fieldSelector=" + url.QueryEscape("metadata.name="+o.Name)
	if !o.Is(addon.KindPod) {
		selector, err := k.selector(ctx, o)
		if err != nil {
			return nil, fmt.Errorf("read its selector: %w", err)
		}
		query = "labelSelector=" + url.QueryEscape(selector.String())
	}
	var pods list[podSummary]
	if err := k.get(ctx, fmt.Sprintf("%s/pods?limit=%d&%s", namespacePath(o), limit, query), &pods); err != nil {
		return nil, fmt.Errorf("list its pods: %w", err)
	}
	return pods.Items, nil
}

func (k *kube) selector(ctx context.Context, o located) (labels.Selector, error) {
	var workload struct {
		Spec struct{ Selector json.RawMessage }
	}
	if err := k.get(ctx, o.path, &workload); err != nil {
		return nil, err
	}
	if len(workload.Spec.Selector) > maxSelectorBytes {
		return nil, fmt.Errorf("it exceeds %d bytes", maxSelectorBytes)
	}
	var selector metav1.LabelSelector
	if err := json.Unmarshal(workload.Spec.Selector, &selector); err != nil {
		return nil, err
	}
	return metav1.LabelSelectorAsSelector(&selector)
}

// diagnose returns why the pods of an unhealthy workload do not run, or "" if it cannot tell.
func (k *kube) diagnose(ctx context.Context, o located) string {
	if !o.Is(addon.KindDaemonSet, addon.KindDeployment, addon.KindReplicaSet, addon.KindStatefulSet, addon.KindJob) {
		return ""
	}
	pods, err := k.pods(ctx, o, maxDiagnosedPods)
	if err != nil {
		return ""
	}
	for _, pod := range pods {
		if pod.finished() && !o.Is(addon.KindJob) {
			continue // It is left over from a shutdown or an eviction.
		}
		if cause := pod.obstacle(); cause != "" {
			return "pod " + pod.Metadata.Name + ": " + cause + prefixed(": ", k.lastWarning(ctx, o, pod.Metadata.UID))
		}
	}
	return k.lastWarning(ctx, o, o.live.uid)
}

func (p *podSummary) ready() bool {
	isReady := func(c condition) bool { return c.Type == "Ready" && c.Status == "True" }
	return p.Metadata.DeletionTimestamp == "" && slices.ContainsFunc(p.Status.Conditions[:], isReady)
}

// belongsTo reports whether p is the workload or one of its pods. The selectors of workloads can overlap.
func (p *podSummary) belongsTo(workload addon.Ref) bool {
	for _, owner := range p.Metadata.OwnerReferences {
		// A ReplicaSet has the name of its Deployment, followed by a hash.
		end := strings.LastIndex(owner.Name, "-")
		if workload.Is(addon.KindDeployment) && owner.Kind == "ReplicaSet" && end > 0 {
			owner.Kind = "Deployment"
			owner.Name = owner.Name[:end]
		}
		if owner.Kind == workload.Kind && owner.Name == workload.Name {
			return true
		}
	}
	return workload.Is(addon.KindPod)
}

func (p *podSummary) finished() bool {
	return p.Status.Phase == "Succeeded" || p.Status.Phase == "Failed"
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

func (k *kube) lastWarning(ctx context.Context, o located, uid string) string {
	var events list[struct{ Message string }]
	err := k.get(ctx, namespacePath(o)+"/events?fieldSelector="+url.QueryEscape("type=Warning,involvedObject.uid="+clip(uid)), &events)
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
