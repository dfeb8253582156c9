//go:build integration

package storage

import (
	"testing"

	corev1 "k8s.io/api/core/v1"
	storagev1 "k8s.io/api/storage/v1"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/cloudprovider"
	providertest "freehold.dev/freehold/internal/cloudprovider/cloudprovidertest"
	"freehold.dev/freehold/internal/testkit/kubetest"
)

// TestStatefulSet runs the controller against real Kubernetes. The test plays the scheduler.
func TestStatefulSet(t *testing.T) {
	const (
		sets  = "/apis/apps/v1/namespaces/default/statefulsets/"
		pod   = "/api/v1/namespaces/default/pods/db-0"
		nodes = "/api/v1/nodes/"
		claim = "data-db-0"
	)
	kubernetes := kubetest.Start(t, "statefulset", "serviceaccount", "persistentvolume-binder", "attachdetach", "pvc-protection", "pv-protection")
	f := newFixture(t, providertest.Proxy(t, kubernetes.Config))
	f.setLimits(cloudv1.Limits{StorageMiB: new(int64(4096))})
	f.Start(New(f.config), cloudprovider.Topology())
	f.api.Create(sets, `{metadata: {name: db}, spec: {selector: {matchLabels: {app: db}},
 template: {metadata: {labels: {app: db}}, spec: {containers: [{name: db, image: db, volumeMounts: [{name: data, mountPath: /data}]}]}},
 volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]}}`)
	bound := func(name string) *corev1.PersistentVolume {
		providertest.Await(f.api, claimPath+name, func(c *corev1.PersistentVolumeClaim) bool { return c.Status.Phase == corev1.ClaimBound })
		return f.provisioned(name)
	}
	runOn := func(node, host string) {
		f.api.Patch(nodes+node, `{metadata: {annotations: {volumes.kubernetes.io/controller-managed-attach-detach: "true"}}}`)
		providertest.Await(f.api, pod, func(p *corev1.Pod) bool { return p.Spec.NodeName == "" })
		f.api.Create(pod+"/binding", "{metadata: {name: db-0}, target: {name: %s}}", node)
		providertest.Await(f.api, nodes+node, func(n *corev1.Node) bool {
			return len(n.Status.VolumesAttached) == 1 && n.Labels[cloudv1.NodeLabelHost] == host
		})
	}
	pv := bound(claim)
	runOn("prod-1", "h1")
	id := f.volume(pv).Status.ID
	f.Host("h1").WriteVolume(id, "records")

	t.Log("The volume follows its pod to another host.")
	f.api.Delete(pod)
	runOn("prod-2", "h2")
	if data := f.Host("h2").ReadVolume(id); data != "records" {
		t.Errorf("the volume has %q", data)
	}

	t.Log("It grows within the tenant's limit.")
	f.api.Patch(claimPath+claim, "{spec: {resources: {requests: {storage: 5Gi}}}}")
	f.api.AwaitEvent(claim, "spec.limits.storageMiB")
	f.api.Patch(claimPath+claim, "{spec: {resources: {requests: {storage: 2Gi}}}}")
	providertest.Await(f.api, claimPath+claim, func(c *corev1.PersistentVolumeClaim) bool {
		return c.Status.AllocatedResourceStatuses[corev1.ResourceStorage] == corev1.PersistentVolumeClaimNodeResizePending
	})
	if size, capacity := f.Host("h2").Volumes()[0].AttachedMiB, f.provisioned(claim).Spec.Capacity.Storage(); size != 2048 || capacity.String() != "2Gi" {
		t.Errorf("the VM sees %d MiB, and Kubernetes %s", size, capacity)
	}

	t.Log("Deleting its VolumeAttachment does not unplug it while it is mounted.")
	f.api.Patch(nodes+"prod-2/status", `{status: {conditions: [{type: Ready, status: "True"}], volumesInUse: [kubernetes.io/csi/csi.freehold.dev^%s]}}`, idOf(pv))
	generation := atlastest.Get(f.Region, atlas.VMs, "prod-2").Generation
	deleted := providertest.Get[storagev1.VolumeAttachmentList](f.api, attachmentPath).Items[0]
	f.api.Delete(attachmentPath + deleted.Name)
	providertest.Await(f.api, attachmentPath+deleted.Name, func(a *storagev1.VolumeAttachment) bool { return a.UID != deleted.UID && a.Status.Attached })
	if atlastest.Get(f.Region, atlas.VMs, "prod-2").Generation != generation {
		t.Error("the volume was detached")
	}
	f.api.Patch(nodes+"prod-2/status", "{status: {volumesInUse: null}}")

	t.Log("The reclaim policy holds, even if the PersistentVolume is deleted first.")
	for class, kept := range map[string]bool{"freehold": false, "freehold-retain": true} {
		f.api.Create(claimPath, "{metadata: {name: %s}, spec: {storageClassName: %[1]s, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1M}}}}", class)
		other := bound(class)
		f.api.Delete(pvPath + other.Name)
		f.api.Delete(claimPath + class)
		f.awaitGone(pvPath + other.Name)
		if v := f.volume(other); kept != (v != nil && !v.Deleting()) {
			t.Errorf("class %s left %+v", class, v)
		}
	}
	f.api.Patch(sets+"db", "{spec: {replicas: 0}}")
	providertest.Await(f.api, pod, func(p *corev1.Pod) bool { return p.DeletionTimestamp != nil })
	f.api.Delete(pod)
	f.api.Delete(claimPath + claim)
	f.awaitGone(pvPath + pv.Name)
	f.awaitVolume(pv, "is erased", isGone)
}
