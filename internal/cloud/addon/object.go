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
	KindClaim        = "PersistentVolumeClaim"
	KindCRD          = "CustomResourceDefinition.apiextensions.k8s.io"
	KindDaemonSet    = "DaemonSet.apps"
	KindDeployment   = "Deployment.apps"
	KindJob          = "Job.batch"
	KindNamespace    = "Namespace"
	KindPod          = "Pod"
	KindReplicaSet   = "ReplicaSet.apps"
	KindSecret       = "Secret"
	KindStatefulSet  = "StatefulSet.apps"
	KindStorageClass = "StorageClass.storage.k8s.io"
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
	// Done marks an object that runs once, and has succeeded.
	Done bool `json:"done,omitempty"`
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
	switch r.GroupVersionKind().Group {
	case "", "apps", "autoscaling", "batch", "extensions", "policy",
		"admissionregistration.k8s.io", "apiextensions.k8s.io", "apiregistration.k8s.io", "authentication.k8s.io",
		"authorization.k8s.io", "certificates.k8s.io", "coordination.k8s.io", "discovery.k8s.io", "events.k8s.io",
		"flowcontrol.apiserver.k8s.io", "internal.apiserver.k8s.io", "networking.k8s.io", "node.k8s.io",
		"rbac.authorization.k8s.io", "resource.k8s.io", "scheduling.k8s.io", "storage.k8s.io", "storagemigration.k8s.io":
		return false
	}
	return true
}

// IsWebhook reports whether r makes the API server call another server, so that requests fail while that is down.
func (r Ref) IsWebhook() bool {
	return r.Is("APIService.apiregistration.k8s.io",
		"MutatingWebhookConfiguration.admissionregistration.k8s.io", "ValidatingWebhookConfiguration.admissionregistration.k8s.io")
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
	case r.Is(KindDaemonSet, KindDeployment, KindReplicaSet, KindStatefulSet, KindJob, KindPod):
		return workloads
	case r.IsCustom():
		return customResources
	case r.IsWebhook():
		return webhooks
	}
	return configuration
}
