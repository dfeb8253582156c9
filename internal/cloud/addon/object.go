// Package addon defines the Kubernetes objects that an add-on consists of, and the order in which they
// are applied. Package source produces them, and package controller/addons applies them.
package addon

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/runtime/schema"
)

// Limits of one add-on.
const (
	MaxObjects = 2000
	// MaxBytes is the total size of the objects as JSON.
	MaxBytes = 16 << 20
)

// Ref names an object. Namespace must be ignored for a cluster-scoped kind, because only the cluster
// knows a kind's scope.
type Ref struct {
	APIVersion string `json:"apiVersion"`
	Kind       string `json:"kind"`
	Namespace  string `json:"namespace,omitempty"`
	Name       string `json:"name"`
}

// GroupVersionKind returns the object's type.
func (r Ref) GroupVersionKind() schema.GroupVersionKind {
	return schema.FromAPIVersionAndKind(r.APIVersion, r.Kind)
}

// Is reports whether r has one of the kinds, which include their group, as in "Job.batch".
func (r Ref) Is(kinds ...string) bool {
	return slices.Contains(kinds, r.GroupVersionKind().GroupKind().String())
}

func (r Ref) String() string {
	return r.Kind + " " + strings.TrimPrefix(r.Namespace+"/"+r.Name, "/")
}

// Kinds with special treatment, for [Ref.Is].
const (
	KindClaim       = "PersistentVolumeClaim"
	KindCRD         = "CustomResourceDefinition.apiextensions.k8s.io"
	KindDaemonSet   = "DaemonSet.apps"
	KindDeployment  = "Deployment.apps"
	KindJob         = "Job.batch"
	KindNamespace   = "Namespace"
	KindPod         = "Pod"
	KindSecret      = "Secret"
	KindStatefulSet = "StatefulSet.apps"
)

// Entry describes an object without its content.
type Entry struct {
	Ref
	// Digest changes whenever the object must be applied again.
	Digest string `json:"digest"`
	// Hook marks a Job or Pod that must succeed before the next object is applied.
	Hook bool `json:"hook,omitempty"`
	// CreateOnly marks an object that is left alone if it exists.
	CreateOnly bool `json:"createOnly,omitempty"`
	// Idle marks a workload whose manifest asks for no replicas.
	Idle bool `json:"idle,omitempty"`
}

// RunsOnce reports whether the object is replaced instead of updated, and is not needed once it has succeeded.
func (e Entry) RunsOnce() bool { return e.Hook || e.Is(KindJob) }

// Object is an object to apply.
type Object struct {
	Entry
	Body json.RawMessage `json:"body"`
}

// Digest returns a short hash of values, which must be encodable as JSON.
func Digest(values ...any) string {
	hash := sha256.New()
	_ = json.NewEncoder(hash).Encode(values)
	return hex.EncodeToString(hash.Sum(nil)[:10])
}

// IsCustom reports whether the kind of r is in none of the API groups that Kubernetes itself serves.
func (r Ref) IsCustom() bool {
	group := r.GroupVersionKind().Group
	name, official := strings.CutSuffix(group, ".k8s.io")
	if official {
		return strings.Contains(name, ".") && name != "rbac.authorization" && name != "flowcontrol.apiserver"
	}
	return strings.Contains(group, ".")
}

// Sort puts objects after those that they may depend on, and otherwise keeps their order.
func Sort(objects []Object) {
	slices.SortStableFunc(objects, func(a, b Object) int { return cmp.Compare(rank(a.Ref), rank(b.Ref)) })
}

func rank(r Ref) int {
	const (
		definitions = iota
		configuration
		workloads
		// A webhook whose pods do not exist yet would reject the objects that create them.
		webhooks
		customResources
	)
	switch {
	case r.Is(KindNamespace, KindCRD):
		return definitions
	case r.Is(KindDaemonSet, KindDeployment, KindStatefulSet, KindJob, KindPod):
		return workloads
	case r.IsCustom():
		return customResources
	case r.Kind == "APIService", strings.HasSuffix(r.Kind, "WebhookConfiguration"):
		return webhooks
	}
	return configuration
}
