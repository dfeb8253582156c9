package addons

import (
	"cmp"
	"fmt"
	"strings"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/addon"
)

// Annotations of the applied objects.
const (
	// annotationDigest is the [addon.Entry] Digest that was last applied.
	annotationDigest = "freehold.dev/addon-digest"
	// annotationAdopted marks an object that existed before its add-on.
	annotationAdopted = "freehold.dev/addon-adopted"
)

type condition struct {
	Type, Status, Reason, Message string
	ObservedGeneration            int64
}

func (c condition) cause() string { return cmp.Or(c.Message, c.Reason, "no reason is given") }

// addonLabels holds the values of the API's LabelAddon and LabelRequiredBy.
type addonLabels struct {
	Addon      string `json:"freehold.dev/addon"`
	RequiredBy string `json:"freehold.dev/required-by"`
}

// liveObject has the fields of any kind that decide about its health and its deletion.
type liveObject struct {
	Metadata struct {
		Namespace, Name, UID, ResourceVersion, DeletionTimestamp string

		Generation      int64
		Finalizers      [1]string
		OwnerReferences [4]ownerReference
		Labels          addonLabels
		Annotations     struct {
			Digest  string `json:"freehold.dev/addon-digest"`
			Adopted string `json:"freehold.dev/addon-adopted"`
			Policy  string `json:"helm.sh/resource-policy"`
		}
	}
	Spec struct {
		Type           string
		RestartPolicy  string
		Replicas       *int
		Template       struct{ Metadata struct{ Labels addonLabels } }
		UpdateStrategy struct {
			Type          string
			RollingUpdate struct{ Partition int }
		}
	}
	Status struct {
		ObservedGeneration int64
		Phase              string
		Conditions         [16]condition
		LoadBalancer       struct{ Ingress [1]*struct{} }

		Replicas, UpdatedReplicas, AvailableReplicas                    int
		DesiredNumberScheduled, UpdatedNumberScheduled, NumberAvailable int
	}
}

func (o *liveObject) condition(kind string) condition {
	for _, c := range o.Status.Conditions {
		if c.Type == kind {
			return c
		}
	}
	return condition{}
}

// readiness returns the condition by which a custom resource reports its health, or the zero value.
func (o *liveObject) readiness() condition {
	return cmp.Or(o.condition("Ready"), o.condition("Available"), o.condition("Programmed"))
}

// reportedProblem returns what is wrong according to a custom resource that has no readiness condition, or "".
func (o *liveObject) reportedProblem() string {
	for _, kind := range []string{"NotReady", "Failed", "Stalled", "Degraded", "Reconciling"} {
		c := o.condition(kind)
		if c.Status == "True" {
			return "its condition " + kind + " is true: " + c.cause()
		}
	}
	switch strings.ToLower(o.Status.Phase) {
	case "pending", "progressing", "degraded", "failed", "failure", "error":
		return "its phase is " + o.Status.Phase
	}
	return ""
}

// changedSince reports whether o is newer than generation, which is 0 if it is unknown.
func (o *liveObject) changedSince(generation int64) bool {
	return generation != 0 && generation < o.Metadata.Generation
}

// observed is what the cache retains of a [liveObject].
type observed struct {
	uid, version, digest string
	// problem is empty if the object is healthy. If failed is true, waiting does not help.
	problem string
	failed  bool
	// onlyUnobserved is true if it has a healthy status, but for an earlier spec.
	onlyUnobserved bool
	// wantedPods is how many ready pods the object needs.
	wantedPods int

	succeeded, ended, matchesNoNode, deleting, adopted, protected, hasFinalizers bool
}

func observe(ref addon.Ref, o *liveObject) *observed {
	m := &o.Metadata
	problem, failed := assess(ref, o)
	return &observed{
		uid: clip(m.UID), version: clip(m.ResourceVersion), digest: clip(m.Annotations.Digest),
		problem: shorten(problem), failed: failed, wantedPods: wantedPods(ref, o),
		onlyUnobserved: problem == unobservedUpdate && o.Status.ObservedGeneration > 0,
		succeeded:      o.Status.Phase == "Succeeded" || o.condition("Complete").Status == "True",
		ended:          o.Status.Phase == "Succeeded" || o.Status.Phase == "Failed",
		matchesNoNode:  ref.Is(addon.KindDaemonSet) && o.Status.DesiredNumberScheduled == 0,
		deleting:       m.DeletionTimestamp != "",
		adopted:        m.Annotations.Adopted != "",
		protected:      strings.EqualFold(strings.TrimSpace(m.Annotations.Policy), "keep"),
		hasFinalizers:  m.Finalizers[0] != "",
	}
}

const unobservedUpdate = "its controller has not seen the update yet"

// assess returns why o is not healthy, or "", and whether that is final.
func assess(ref addon.Ref, o *liveObject) (problem string, failed bool) {
	require := func(kind string) string {
		c := o.condition(kind)
		switch c.Status {
		case "True":
			return ""
		case "":
			return "it is not " + strings.ToLower(kind) + " yet"
		default:
			return "it is not " + strings.ToLower(kind) + ": " + c.cause()
		}
	}
	s := &o.Status
	unowned := o.Metadata.OwnerReferences[0].UID == "" // An owner can replace a pod that has ended.
	switch {
	case o.Metadata.DeletionTimestamp != "":
		return "it is being deleted", false
	case ref.Is(addon.KindDeployment, addon.KindReplicaSet, addon.KindStatefulSet, addon.KindDaemonSet):
		return assessWorkload(ref, o), false
	case ref.Is(addon.KindJob) && o.condition("Failed").Status == "True":
		return "it has failed (" + o.condition("Failed").cause() + "); delete it to run it again", true
	case ref.Is(addon.KindJob):
		return require("Complete"), false
	case ref.Is(addon.KindPod) && s.Phase == "Failed":
		return "it has failed; delete it to run it again", unowned
	case ref.Is(addon.KindPod) && s.Phase == "Succeeded" && o.Spec.RestartPolicy == "Always":
		return "it has stopped, for example because its machine shut down; delete it to run it again", unowned
	case ref.Is(addon.KindPod) && s.Phase != "Succeeded":
		return require("Ready"), false
	case ref.Is(addon.KindCRD):
		return require("Established"), false
	case ref.Is("APIService.apiregistration.k8s.io"):
		return require("Available"), false
	case ref.Is(addon.KindClaim) && s.Phase == "Lost":
		return "its volume is lost", true
	case ref.Is("Service") && o.Spec.Type == "LoadBalancer" && s.LoadBalancer.Ingress[0] == nil:
		return "it has no load balancer address", false
	case ref.IsCustom() && (o.changedSince(s.ObservedGeneration) || o.changedSince(o.readiness().ObservedGeneration)):
		return unobservedUpdate, false
	case ref.IsCustom() && o.readiness().Status != "":
		return require(o.readiness().Type), false
	case ref.IsCustom():
		return o.reportedProblem(), false
	}
	return "", false
}

func wantedPods(ref addon.Ref, o *liveObject) int {
	switch {
	case ref.Is(addon.KindDaemonSet):
		return o.Status.DesiredNumberScheduled
	case ref.Is(addon.KindDeployment, addon.KindReplicaSet, addon.KindStatefulSet):
		return *cmp.Or(o.Spec.Replicas, new(1))
	case ref.Is(addon.KindPod) && o.Status.Phase != "Succeeded":
		return 1
	}
	return 0
}

func assessWorkload(ref addon.Ref, o *liveObject) string {
	s := &o.Status
	wanted := wantedPods(ref, o)
	available := s.AvailableReplicas
	outdated := s.Replicas - s.UpdatedReplicas - o.Spec.UpdateStrategy.RollingUpdate.Partition
	if ref.Is(addon.KindDaemonSet) {
		available = s.NumberAvailable
		outdated = wanted - s.UpdatedNumberScheduled
	}
	if ref.Is(addon.KindReplicaSet) {
		outdated = 0 // It does not update its pods.
	}
	refused := o.condition("ReplicaFailure")
	switch {
	case refused.Status == "True":
		return refused.cause()
	case available < wanted:
		return fmt.Sprintf("%d of %d pods are available", available, wanted)
	case outdated > 0 && o.Spec.UpdateStrategy.Type != "OnDelete":
		return fmt.Sprintf("%d of its pods are outdated", outdated)
	case s.ObservedGeneration < o.Metadata.Generation:
		return unobservedUpdate
	case wanted == 0 && ref.Is(addon.KindDaemonSet) && ref.Name == cloud.CNICilium:
		return "it matches no Node" // Other DaemonSets may be meant for Nodes that do not exist yet.
	}
	return ""
}
