//go:build integration && soak

//soak:part tenant-scenarios

package atlas_test

import (
	"slices"
	"testing"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/client-go/tools/clientcmd"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	providertest "freehold.dev/freehold/internal/cloudprovider/cloudprovidertest"
)

func TestClaimedVolumeOutlivesMachineAndTenant(t *testing.T) {
	c := newCloud(t)
	c.createTenant()
	c.awaitReady("prod-cp-0", "prod-w-0")
	config := must(clientcmd.RESTConfigFromKubeConfig(must(c.Admin.Kubeconfig(t.Context(), "prod", client.ArtifactOptions{}))))
	api := providertest.Serve(t, providertest.Proxy(t, config))
	providertest.Await(api, "/api/v1/nodes/prod-w-0", func(n *corev1.Node) bool { return n.Labels[cloudv1.NodeLabelHost] != "" })
	api.Create("/api/v1/namespaces/default/persistentvolumeclaims", `{apiVersion: v1, kind: PersistentVolumeClaim,
 metadata: {name: data, annotations: {volume.kubernetes.io/storage-provisioner: csi.freehold.dev}},
 spec: {storageClassName: freehold, resources: {requests: {storage: 1Gi}}}}`)
	pv := providertest.Await(api, "/api/v1/persistentvolumes", func(l *corev1.PersistentVolumeList) bool { return len(l.Items) > 0 }).Items[0]
	api.Create("/apis/storage.k8s.io/v1/volumeattachments", `{apiVersion: storage.k8s.io/v1, kind: VolumeAttachment, metadata: {name: data},
 spec: {nodeName: prod-w-0, attacher: csi.freehold.dev, source: {persistentVolumeName: %s}}}`, pv.Name)
	name := pv.Spec.CSI.VolumeHandle
	awaitState := func(state atlasv1.VolumeState) (v *atlas.Volume) {
		c.until("the volume to be "+string(state), func() (any, bool) {
			v = atlastest.Get(c.region, atlas.Volumes, name)
			return v, v.Status.State == state
		})
		return v
	}
	v := awaitState(atlasv1.VolumeAttached)
	c.region.Host(v.Status.Host).WriteVolume(v.Status.ID, "records")

	c.editWorkers(`{"count":0}`)
	c.awaitReady("prod-cp-0")
	awaitState(atlasv1.VolumeDetached)
	if _, err := client.Volumes(c.Admin).Delete(t.Context(), name, client.DeleteOptions{}); !client.IsConflict(err) {
		t.Errorf("deleting a claimed volume: %v", err)
	}
	c.editWorkers(`{"count":1}`)
	awaitState(atlasv1.VolumeAttached)

	preview := must(client.Tenants(c.Admin).DryRun().Delete(t.Context(), "prod", client.DeleteOptions{})).DryRun.Consequences
	if !slices.ContainsFunc(preview, func(c meta.Consequence) bool { return c.Name == name }) {
		t.Errorf("the consequences omit the volume: %+v", preview)
	}
	c.deleteTenant()
	c.awaitDeletion()
	v = awaitState(atlasv1.VolumeDetached)
	if data := c.region.Host(v.Status.Host).ReadVolume(v.Status.ID); data != "records" || v.Annotations[atlasv1.AnnotationUnclaimed] == "" {
		t.Errorf("the volume has %q and the annotations %v", data, v.Annotations)
	}
}
