package storage

import (
	"net/http"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"sigs.k8s.io/yaml"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/vms"
	"freehold.dev/freehold/internal/atlas/volumes"
	"freehold.dev/freehold/internal/cloud"
	providertest "freehold.dev/freehold/internal/cloudprovider/cloudprovidertest"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

const (
	claimPath      = "/api/v1/namespaces/default/persistentvolumeclaims/"
	pvPath         = "/api/v1/persistentvolumes/"
	classPath      = "/apis/storage.k8s.io/v1/storageclasses/"
	attachmentPath = "/apis/storage.k8s.io/v1/volumeattachments/"
)

// fixture has the tenant prod, with the driver's objects.
type fixture struct {
	*providertest.Env
	t      *testing.T
	api    *providertest.API
	tenant *cloud.Tenant
	config Config
}

func newFixture(t *testing.T, kubernetes http.Handler) *fixture {
	f := &fixture{Env: providertest.New(t), t: t, api: providertest.Serve(t, kubernetes)}
	f.tenant = f.AddTenant("prod", f.api)
	f.config = Config{Store: f.Store, Volumes: volumes.Definition(), VMs: vms.Definition(addresses.DefaultMesh)}
	paths := map[string]string{
		"CSIDriver": "/apis/storage.k8s.io/v1/csidrivers", "StorageClass": classPath, "DaemonSet": "/apis/apps/v1/namespaces/kube-system/daemonsets",
	}
	for document := range strings.SplitSeq(manifest("1"), "---\n") {
		var object metav1.TypeMeta
		pathtest.Must(t, yaml.Unmarshal([]byte(document), &object))
		f.api.Create(paths[object.Kind]+"?fieldValidation=Strict", "%s", document)
	}
	return f
}

// provisioned waits for the PersistentVolume of a claim.
func (f *fixture) provisioned(claim string) *corev1.PersistentVolume {
	f.t.Helper()
	uid := providertest.Await(f.api, claimPath+claim, func(*corev1.PersistentVolumeClaim) bool { return true }).UID
	return providertest.Await(f.api, pvPath+"pvc-"+string(uid), func(*corev1.PersistentVolume) bool { return true })
}

func (f *fixture) volume(pv *corev1.PersistentVolume) *atlas.Volume {
	return atlastest.Get(f.Region, atlas.Volumes, idOf(pv))
}

func (f *fixture) awaitVolume(pv *corev1.PersistentVolume, what string, ok func(*atlas.Volume) bool) *atlas.Volume {
	f.t.Helper()
	return wait.Until(f.t, "the volume "+what, func() (*atlas.Volume, bool) {
		v := f.volume(pv)
		return v, ok(v)
	})
}

func isGone(v *atlas.Volume) bool { return v == nil }

func isUnclaimed(v *atlas.Volume) bool {
	return v != nil && !v.Deleting() && v.Annotations[atlasv1.AnnotationUnclaimed] != ""
}

func (f *fixture) awaitGone(path string) {
	f.t.Helper()
	wait.Until(f.t, path+" is gone", func() (*fields, bool) {
		object := providertest.Get[fields](f.api, path)
		return object, object == nil
	})
}

func (f *fixture) awaitCondition(reason, text string) {
	f.t.Helper()
	wait.Until(f.t, "the tenant reports "+reason+": "+text, func() (meta.Condition, bool) {
		c := f.Condition("prod", cloudv1.ConditionVolumesDegraded)
		return c, c.Reason == reason && strings.Contains(c.Message, text)
	})
}

func (f *fixture) setLimits(limits cloudv1.Limits) {
	atlastest.Edit(f.Region, cloud.Tenants, "prod", func(t *cloud.Tenant) { t.Spec.Limits = limits })
}
