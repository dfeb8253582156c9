//go:build integration

package addons

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/testkit/pathtest"
)

func TestAddonsOnKubernetes(t *testing.T) {
	f := newFixture(t)
	f.testChart()
	f.testManifests()
}

func (f *fixture) testChart() {
	const (
		core   = "/api/v1/namespaces/shop/"
		web    = "/apis/apps/v1/namespaces/shop/deployments/web"
		orders = "/apis/shop.test/v1/namespaces/shop/orders/"
	)
	shop := cloudv1.Addon{Name: "shop", Namespace: "shop", Chart: f.publish("testdata/shop"), Values: "hookImage: missing"}
	f.Log("A release of Helm is not overwritten.")
	f.create("{apiVersion: v1, kind: Namespace, metadata: {name: shop}}")
	f.create("{apiVersion: v1, kind: Secret, metadata: {name: helm, namespace: shop, labels: {owner: helm, name: shop}}}")
	f.set(shop)
	f.until("AddonFailed: .*has a Helm release")
	pathtest.Must(f.T, f.api.do(f.Context(), http.MethodDelete, core+"secrets/helm", nil, nil))

	f.Log("A hook holds back the other objects.")
	f.until("AddonProgressing: .*Job shop/migrate.*ImagePullBackOff")
	f.checkExist(false, web)

	f.Log("The installation survives a crash after every write.")
	f.crashing.Store(true)
	shop.Values = "legacy: true"
	f.set(shop)
	f.until(ready)
	f.crashing.Store(false)
	f.checkExist(true, web, core+"configmaps/legacy", orders+"sample")
	secrets := f.read(core+"secrets/password") + f.read(core+"secrets/salt")

	f.Log("An unknown version changes nothing.")
	unknown := shop
	unknown.Chart.Version = "9.9.9"
	f.set(unknown)
	f.until("AddonFailed: .*shop 9.9.9.*no such version")
	f.checkExist(true, web)

	f.Log("An upgrade is not healthy while only the old pods run.")
	shop.Values = "image: missing"
	f.set(shop)
	f.until("AddonProgressing: .*shop/web: 1 of its pods are outdated.*ImagePullBackOff")
	shop.Values = "image: web2"
	f.set(shop)
	f.until(ready)
	f.checkExist(false, core+"configmaps/legacy")
	if f.read(core+"secrets/password")+f.read(core+"secrets/salt") != secrets {
		f.Error("the upgrades changed a generated Secret")
	}

	f.Log("Watches notice damage, and repairs need no repository.")
	pathtest.Must(f.T, os.Remove(filepath.Join(f.dir, "index.yaml")), f.patch(web, "spec: {replicas: 0}"))
	f.until("AddonDegraded: .*scaled to zero")
	pathtest.Must(f.T, f.api.do(f.Context(), http.MethodDelete, web, nil, nil))
	f.until(ready)
	f.untilContains(web, "web2")

	f.Log("A paused tenant is left alone.")
	f.create("{apiVersion: shop.test/v1, kind: Order, metadata: {name: mine, namespace: shop}}")
	f.untilContains(core+"persistentvolumeclaims/data-db-0", "ownerReferences")
	f.update(func(s *cloudv1.TenantSpec) { s.Paused, s.Addons = true, nil })
	f.until("paused")
	f.checkExist(true, web)

	f.Log("The removal keeps data, and survives a crash after every write.")
	f.crashing.Store(true)
	f.update(func(s *cloudv1.TenantSpec) { s.Paused = false })
	status := f.until(ready)[0]
	f.crashing.Store(false)
	f.checkExist(false, web, orders+"sample", "/apis/batch/v1/namespaces/shop/jobs/migrate")
	f.checkExist(true, orders+"mine", core+"persistentvolumeclaims/data-db-0", core+"persistentvolumeclaims/uploads")
	want := []string{"CustomResourceDefinition orders.shop.test", "Secret shop/salt", "Secret shop/password", "PersistentVolumeClaim shop/uploads", "StatefulSet shop/db"}
	if status.State != cloudv1.AddonRemoved || !slices.Equal(status.Kept, want) {
		f.Errorf("status = %+v, want it to have kept %q", status, want)
	}
}

func (f *fixture) testManifests() {
	const (
		configMaps = "/api/v1/namespaces/default/configmaps/"
		driver     = "/apis/storage.k8s.io/v1/csidrivers/disk.test"
		existing   = "{apiVersion: v1, kind: ConfigMap, metadata: {name: existing}}"
	)
	f.Log("A manifest can exceed the size of any request.")
	f.create(existing)
	manifest := existing + "\n---\n{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: disk.test}, spec: {}}"
	for i := range 5 {
		manifest += fmt.Sprintf("\n---\n{apiVersion: v1, kind: ConfigMap, metadata: {name: large-%d}, data: {a: %s}}", i, strings.Repeat("a", 700<<10))
	}
	pathtest.Must(f.T, os.WriteFile(filepath.Join(f.dir, "large.yaml"), []byte(manifest), 0o600))
	large := cloudv1.Addon{Name: "large", URL: f.repository + "/large.yaml"}
	f.set(large)
	f.until(ready)
	before := f.read(driver)

	f.Log("A rename deletes nothing, even if the new add-on is broken at first.")
	large.Name, large.SHA256 = "renamed", strings.Repeat("0", 64)
	f.set(large)
	f.until("AddonFailed: .*SHA-256")
	large.SHA256 = ""
	f.set(large)
	f.until(ready)
	if before == "" || f.read(driver) != before {
		f.Error("the rename replaced an object")
	}

	f.Log("Errors name the object and the field, but not the value.")
	f.set(large, cloudv1.Addon{Name: "other", Manifest: "{apiVersion: v1, kind: ConfigMap, metadata: {name: large-0}}"})
	f.until("AddonFailed: .*large-0 is defined differently by add-on renamed")
	f.set(large, cloudv1.Addon{Name: "other", Manifest: "{apiVersion: v1, kind: ConfigMap, metadata: {name: bad, labels: {a: 'hunter2!'}}}"})
	if statuses := f.until("AddonFailed: .*default/bad: metadata.labels is invalid"); strings.Contains(fmt.Sprint(statuses), "hunter2") {
		f.Errorf("the statuses quote the manifest: %v", statuses)
	}

	f.Log("A driver stays while it has volumes.")
	f.create(`{apiVersion: v1, kind: PersistentVolume, metadata: {name: v},
  spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, csi: {driver: disk.test, volumeHandle: v}}}`)
	f.set()
	f.until("AddonFailed: .*PersistentVolume v uses it")
	f.checkExist(true, configMaps+"large-4")
	pathtest.Must(f.T, f.api.do(f.Context(), http.MethodDelete, "/api/v1/persistentvolumes/v", nil, nil))
	pathtest.Must(f.T, f.patch("/api/v1/persistentvolumes/v", "metadata: {finalizers: null}"))
	f.until(ready)
	f.checkExist(false, driver, configMaps+"large-4", secretsPath+"/"+releasePrefix+"large")
	f.checkExist(true, configMaps+"existing")
}
