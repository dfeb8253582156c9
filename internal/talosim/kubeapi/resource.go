// Package kubeapi serves enough of the Kubernetes API for kubectl and client-go: health, version,
// discovery, and get, list, watch, create, update, patch and delete on common resources, and
// evictions. It validates only names, and has no defaulting or controllers.
package kubeapi

import (
	"slices"

	appsv1 "k8s.io/api/apps/v1"
	batchv1 "k8s.io/api/batch/v1"
	coordinationv1 "k8s.io/api/coordination/v1"
	corev1 "k8s.io/api/core/v1"
	policyv1 "k8s.io/api/policy/v1"
	rbacv1 "k8s.io/api/rbac/v1"
	storagev1 "k8s.io/api/storage/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
)

// Resource describes a served resource type.
type Resource struct {
	Group, Version, Plural, Kind string
	Namespaced                   bool
	Short                        []string
	// Type is the Go type, for strategic merge patches.
	Type any
}

// APIVersion returns the apiVersion of the resource's objects.
func (r *Resource) APIVersion() string {
	return schema.GroupVersion{Group: r.Group, Version: r.Version}.String()
}

func (r *Resource) groupResource() schema.GroupResource {
	return schema.GroupResource{Group: r.Group, Resource: r.Plural}
}

// Resources that the simulator writes.
var (
	Nodes      = &Resource{Version: "v1", Plural: "nodes", Kind: "Node", Short: []string{"no"}, Type: corev1.Node{}}
	Namespaces = &Resource{Version: "v1", Plural: "namespaces", Kind: "Namespace", Short: []string{"ns"}, Type: corev1.Namespace{}}
	Pods       = &Resource{Version: "v1", Plural: "pods", Kind: "Pod", Namespaced: true, Short: []string{"po"}, Type: corev1.Pod{}}
	ConfigMaps = &Resource{Version: "v1", Plural: "configmaps", Kind: "ConfigMap", Namespaced: true, Short: []string{"cm"}, Type: corev1.ConfigMap{}}
	Secrets    = &Resource{Version: "v1", Plural: "secrets", Kind: "Secret", Namespaced: true, Type: corev1.Secret{}}
	DaemonSets = &Resource{
		Group: "apps", Version: "v1", Plural: "daemonsets", Kind: "DaemonSet", Namespaced: true,
		Short: []string{"ds"}, Type: appsv1.DaemonSet{},
	}
	Deployments = &Resource{
		Group: "apps", Version: "v1", Plural: "deployments", Kind: "Deployment", Namespaced: true,
		Short: []string{"deploy"}, Type: appsv1.Deployment{},
	}
	StatefulSets = &Resource{
		Group: "apps", Version: "v1", Plural: "statefulsets", Kind: "StatefulSet", Namespaced: true,
		Short: []string{"sts"}, Type: appsv1.StatefulSet{},
	}
)

// PodDisruptionBudgets limit evictions.
var PodDisruptionBudgets = &Resource{
	Group: "policy", Version: "v1", Plural: "poddisruptionbudgets", Kind: "PodDisruptionBudget", Namespaced: true,
	Short: []string{"pdb"}, Type: policyv1.PodDisruptionBudget{},
}

// PersistentVolumes put data on the machines' disks if they are hostPath or local volumes.
var PersistentVolumes = &Resource{Version: "v1", Plural: "persistentvolumes", Kind: "PersistentVolume", Short: []string{"pv"}, Type: corev1.PersistentVolume{}}

var resources = []*Resource{
	Nodes, Namespaces, Pods, PodDisruptionBudgets,
	{Version: "v1", Plural: "services", Kind: "Service", Namespaced: true, Short: []string{"svc"}, Type: corev1.Service{}},
	ConfigMaps,
	Secrets,
	{Version: "v1", Plural: "serviceaccounts", Kind: "ServiceAccount", Namespaced: true, Short: []string{"sa"}, Type: corev1.ServiceAccount{}},
	{Version: "v1", Plural: "events", Kind: "Event", Namespaced: true, Short: []string{"ev"}, Type: corev1.Event{}},
	PersistentVolumes,
	{
		Version: "v1", Plural: "persistentvolumeclaims", Kind: "PersistentVolumeClaim", Namespaced: true,
		Short: []string{"pvc"}, Type: corev1.PersistentVolumeClaim{},
	},
	Deployments,
	DaemonSets,
	StatefulSets,
	{Group: "apps", Version: "v1", Plural: "replicasets", Kind: "ReplicaSet", Namespaced: true, Short: []string{"rs"}, Type: appsv1.ReplicaSet{}},
	{Group: "batch", Version: "v1", Plural: "jobs", Kind: "Job", Namespaced: true, Type: batchv1.Job{}},
	{Group: "batch", Version: "v1", Plural: "cronjobs", Kind: "CronJob", Namespaced: true, Short: []string{"cj"}, Type: batchv1.CronJob{}},
	{Group: "coordination.k8s.io", Version: "v1", Plural: "leases", Kind: "Lease", Namespaced: true, Type: coordinationv1.Lease{}},
	{Group: "rbac.authorization.k8s.io", Version: "v1", Plural: "clusterroles", Kind: "ClusterRole", Type: rbacv1.ClusterRole{}},
	{Group: "rbac.authorization.k8s.io", Version: "v1", Plural: "clusterrolebindings", Kind: "ClusterRoleBinding", Type: rbacv1.ClusterRoleBinding{}},
	{Group: "rbac.authorization.k8s.io", Version: "v1", Plural: "roles", Kind: "Role", Namespaced: true, Type: rbacv1.Role{}},
	{Group: "rbac.authorization.k8s.io", Version: "v1", Plural: "rolebindings", Kind: "RoleBinding", Namespaced: true, Type: rbacv1.RoleBinding{}},
	{Group: "storage.k8s.io", Version: "v1", Plural: "storageclasses", Kind: "StorageClass", Short: []string{"sc"}, Type: storagev1.StorageClass{}},
	{Group: "storage.k8s.io", Version: "v1", Plural: "csidrivers", Kind: "CSIDriver", Type: storagev1.CSIDriver{}},
	{Group: "storage.k8s.io", Version: "v1", Plural: "volumeattachments", Kind: "VolumeAttachment", Type: storagev1.VolumeAttachment{}},
}

func findResource(group, version, plural string) *Resource {
	for _, r := range resources {
		if r.Group == group && r.Version == version && r.Plural == plural {
			return r
		}
	}
	return nil
}

// groups returns the API groups other than the core group. Each has only version v1.
func groups() []string {
	var list []string
	for _, r := range resources {
		if r.Group != "" && !slices.Contains(list, r.Group) {
			list = append(list, r.Group)
		}
	}
	return append(list, "authorization.k8s.io", "authentication.k8s.io")
}
