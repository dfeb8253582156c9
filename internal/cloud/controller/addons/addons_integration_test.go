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
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestAddonsOnKubernetes(t *testing.T) {
	f := newFixture(t)
	f.testChart()
	f.testManifests()
	f.testBrokenAddons()
	f.testReboot()
	f.testOperands()
	f.testOperandsOfBuiltinKinds()
	f.testPlugins()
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

	f.Log("While a version is unknown, the installed one is still repaired.")
	unknown := shop
	unknown.Chart.Version = "9.9.9"
	f.set(unknown)
	f.until("AddonFailed: .*shop 9.9.9.*no such version")
	f.remove(web)
	f.untilContains(web, `"availableReplicas":1`)

	f.Log("An upgrade is not healthy while only the old pods run.")
	shop.Values = "image: missing"
	f.set(shop)
	f.until("AddonProgressing: .*shop/web: 1 of its pods are outdated.*ImagePullBackOff")
	f.checkExist(true, core+"configmaps/legacy")

	f.Log("A finished hook does not run again.")
	const hook = "/apis/batch/v1/namespaces/shop/jobs/migrate"
	f.remove(hook + "?propagationPolicy=Background")
	f.remove(web)
	f.until("shop/web: 0 of 1")
	f.checkExist(false, hook)
	shop.Values = "image: web2"
	f.set(shop)
	f.until(ready)
	f.checkExist(false, core+"configmaps/legacy")
	if f.read(core+"secrets/password")+f.read(core+"secrets/salt") != secrets {
		f.Error("the upgrades changed a generated Secret")
	}

	f.Log("Watches notice damage, and repairs need no repository.")
	pathtest.Must(f.T, os.Remove(filepath.Join(f.dir, "index.yaml")), f.patch(web, "spec: {template: {spec: {containers: [{name: web, image: missing}]}}}"))
	f.until("AddonDegraded: .*outdated")
	pathtest.Must(f.T, f.api.do(f.Context(), http.MethodDelete, web, nil, nil))
	f.until(ready)
	f.untilContains(web, "web2")

	f.Log("A paused tenant is left alone.")
	f.create("{apiVersion: shop.test/v1, kind: Order, metadata: {name: mine, namespace: shop}}")
	f.untilContains(core+"persistentvolumeclaims/data-db-0", "ownerReferences")
	f.update(func(s *cloudv1.TenantSpec) { s.Paused, s.Addons = true, nil })
	f.until("paused")
	f.checkExist(true, web)

	f.Log("An operator stays while its resources need it.")
	pathtest.Must(f.T, f.patch(orders+"mine", "metadata: {finalizers: [shop.test/refund]}"))
	f.update(func(s *cloudv1.TenantSpec) { s.Paused = false })
	f.until("AddonFailed: .*Order shop/mine has a finalizer")
	f.checkExist(true, web)

	f.Log("The removal keeps data, and survives a crash after every write.")
	f.crashing.Store(true)
	pathtest.Must(f.T, f.patch(orders+"mine", "metadata: {finalizers: null}"))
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
	f.testSeparateOperator(large)
	f.set()
	f.until("AddonFailed: .*PersistentVolume v uses it")
	f.checkExist(true, configMaps+"large-4")
	pathtest.Must(f.T, f.api.do(f.Context(), http.MethodDelete, "/api/v1/persistentvolumes/v", nil, nil))
	pathtest.Must(f.T, f.patch("/api/v1/persistentvolumes/v", "metadata: {finalizers: null}"))
	f.until(ready)
	f.checkExist(false, driver, configMaps+"large-4", secretsPath+"/"+releasePrefix+"large")
	f.checkExist(true, configMaps+"existing")
}

func (f *fixture) testSeparateOperator(driver cloudv1.Addon) {
	f.Log("An operator stays even if its driver belongs to another add-on.")
	const daemonSets = "/apis/apps/v1/namespaces/kube-system/daemonsets/"
	f.create(`{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, metadata: {name: operator},
  roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "system:persistent-volume-provisioner"},
  subjects: [{kind: ServiceAccount, namespace: kube-system, name: operator}]}`)
	operator := strings.Replace(idleDaemonSet("operator", "a"), "nodeSelector", "serviceAccountName: operator, nodeSelector", 1)
	f.set(driver, cloudv1.Addon{Name: "operator", Manifest: operator}, cloudv1.Addon{Name: "plain", Manifest: idleDaemonSet("plain", "a")})
	f.until(ready)
	f.set(driver)
	f.until("AddonFailed: .*operator.* may serve PersistentVolume v")
	f.remove(daemonSets + "operator")
	f.until(ready)
	f.checkExist(false, daemonSets+"plain")

	f.Log("So does one that is a single pod.")
	f.create("{apiVersion: v1, kind: ServiceAccount, metadata: {name: operator, namespace: kube-system}}")
	f.set(driver, cloudv1.Addon{Name: "operator", Manifest: `{apiVersion: v1, kind: Pod, metadata: {name: operator, namespace: kube-system},
  spec: {serviceAccountName: operator, containers: [{name: a, image: a}]}}`})
	f.until(ready)
	f.set(driver)
	f.until("AddonFailed: .*Pod kube-system/operator.* may serve PersistentVolume v")
	f.remove("/api/v1/namespaces/kube-system/pods/operator")
	f.until(ready)
}

func (f *fixture) remove(path string) {
	f.Helper()
	pathtest.Must(f.T, f.api.do(f.Context(), http.MethodDelete, path, nil, nil))
}

// idleDaemonSet returns a DaemonSet in kube-system that matches no Node.
func idleDaemonSet(name, image string) string {
	return fmt.Sprintf(`{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: %[1]s, namespace: kube-system}, spec: {selector: {matchLabels: {a: %[1]s}},
  template: {metadata: {labels: {a: %[1]s}}, spec: {nodeSelector: {a: b}, containers: [{name: a, image: %[2]q}]}}}}`, name, image)
}

func (f *fixture) testBrokenAddons() {
	const (
		webhookPath = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations/guard"
		webhook     = `
---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: guard},
  webhooks: [{name: a.guard.test, sideEffects: None, admissionReviewVersions: [v1], clientConfig: {service: {namespace: a, name: a}},
    rules: [{operations: ["*"], apiGroups: [""], apiVersions: [v1], resources: [secrets]}]}]}`
		invalid = "\n---\n{apiVersion: v1, kind: ConfigMap, metadata: {name: bad, labels: {a: '!'}}}"
	)
	guard := func(more string) cloudv1.Addon {
		return cloudv1.Addon{Name: "guard", Manifest: idleDaemonSet("guard", "a") + more}
	}
	breakSecrets := func() {
		f.set(guard(webhook))
		wait.Until(f, "the webhook refuses Secrets", func() (string, bool) {
			problem := errorText(f.patch(secretsPath+"/"+releasePrefix+"guard?dryRun=All", "{}"))
			return problem, strings.Contains(problem, "failed calling webhook")
		})
	}
	f.Log("A refused object holds back only new webhooks.")
	f.set(guard(invalid + webhook))
	f.until("AddonFailed: .*default/bad")
	f.checkExist(true, "/apis/apps/v1/namespaces/kube-system/daemonsets/guard")
	f.checkExist(false, webhookPath)

	f.Log("A broken webhook blocks neither an upgrade that drops it, nor its removal.")
	breakSecrets()
	f.set(guard(""))
	if status := f.until(ready)[0]; !strings.Contains(status.Message, "matches no Node") {
		f.Errorf("status = %+v, want a warning about the DaemonSet", status)
	}
	breakSecrets()
	f.set(cloudv1.Addon{Name: "typo", URL: f.repository + "/typo.yaml"})
	f.until("AddonFailed: .*typo")
	f.checkExist(false, webhookPath)
	f.set()
	f.until(ready)
}

const databasePod = "/api/v1/namespaces/default/pods/db-0"

// boot restarts the machine. id is both its boot ID and the ID of the container of databasePod.
func (f *fixture) boot(id string) {
	f.container.Store(&id)
	pathtest.Must(f.T, f.store.Update(f.Context(), func(tx store.Tx) error {
		m, err := cloud.Machines.Get(tx, "ash")
		if err != nil {
			return err
		}
		m.Status.Connected = true
		m.Status.Network.Hostname = "ash"
		m.Status.BootID = id
		return cloud.Machines.Update(tx, m)
	}))
}

// report stores the ID of the container of databasePod, as its kubelet would.
func (f *fixture) report(id string) {
	pathtest.Must(f.T, f.patch(databasePod+"/status", "status: {containerStatuses: [{name: db, containerID: 'containerd://"+id+"'}]}"))
}

func (f *fixture) testReboot() {
	f.boot("first")
	f.set(cloudv1.Addon{Name: "db", Manifest: `{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {selector: {matchLabels: {app: db}},
  template: {metadata: {labels: {app: db}}, spec: {nodeName: ash, terminationGracePeriodSeconds: 0, containers: [{name: db, image: db}]}}}}`})
	f.until(ready)
	f.report("first")

	f.Log("After a reboot, an add-on is not healthy until its pods run again, whatever Kubernetes shows.")
	f.boot("second")
	if reason, _ := Problem(f.snapshot(), nil); reason == "" {
		f.Error("the add-ons are ready on the basis of the previous boot")
	}
	f.until("AddonDegraded: .*pod db-0: it is shown as ready, but is not running")
	f.report("second")
	f.until(ready)
}

const fleetDefinition = `{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: fleets.shop.test},
  spec: {group: shop.test, scope: Cluster, names: {kind: Fleet, plural: fleets},
    versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}}`

// testOperands plays an operator that always calls its custom resources ready.
func (f *fixture) testOperands() {
	const (
		replicaSet  = "/apis/apps/v1/namespaces/default/replicasets/canary-1"
		statefulSet = "/apis/apps/v1/namespaces/default/statefulsets/db"
		fleet       = `{apiVersion: shop.test/v1, kind: Fleet, metadata: {name: all}, status: {conditions: [{type: Ready, status: "True"}]}}`
	)
	createPod := func(name, owner, image, restartPolicy string) {
		f.create(fmt.Sprintf(`{apiVersion: v1, kind: Pod, metadata: {name: %s, %s},
  spec: {nodeName: ash, terminationGracePeriodSeconds: 0, restartPolicy: %s, containers: [{name: db, image: %s}]}}`, name, owner, restartPolicy, image))
	}
	f.set(cloudv1.Addon{Name: "fleet", Manifest: fleetDefinition + "\n---\n" + fleet})
	f.until(ready)
	wait.Until(f, "the previous pod is gone", func() (string, bool) { return "it exists", f.read(databasePod) == "" })
	f.create("{apiVersion: shop.test/v1, kind: Order, metadata: {name: part, " + f.ownedBy("shop.test/v1", "Fleet", "/apis/shop.test/v1/fleets/all") + "}}")
	owner := f.ownedBy("shop.test/v1", "Order", "/apis/shop.test/v1/namespaces/default/orders/part")

	f.Log("An add-on is degraded by the pods that its custom resources own, but not by tasks or other pods.")
	createPod("a-task", owner, "missing", "Never")
	createPod("a-stranger", `ownerReferences: [{apiVersion: shop.test/v1, kind: Order, name: "a%b", uid: a}]`, "missing", "Always")
	createPod("broken", owner, "missing", "Always")
	f.until("AddonDegraded: .*Pod default/broken: it is not ready")
	f.remove("/api/v1/namespaces/default/pods/broken")
	f.until(ready)

	f.create(`{apiVersion: apps/v1, kind: ReplicaSet, metadata: {name: canary-1, ` + owner + `}, spec: {selector: {matchLabels: {app: canary}},
  template: {metadata: {labels: {app: canary}}, spec: {containers: [{name: canary, image: missing}]}}}}`)
	f.until("AddonDegraded: .*ReplicaSet default/canary-1: 0 of 1 pods.*ImagePullBackOff")
	pathtest.Must(f.T, f.patch(replicaSet, "spec: {template: {spec: {containers: [{name: canary, image: canary}]}}}"))
	f.untilContains(replicaSet, `"observedGeneration":2`)
	f.remove("/api/v1/namespaces/default/pods?labelSelector=app%3Dcanary")
	f.until(ready)

	f.Log("It is degraded by a workload that cannot create its pods.")
	f.create(`{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db, ` + owner + `}, spec: {selector: {matchLabels: {app: db}},
  template: {metadata: {labels: {app: db}}, spec: {serviceAccountName: db, nodeName: ash, terminationGracePeriodSeconds: 0, containers: [{name: db, image: db}]}}}}`)
	f.until("AddonDegraded: .*StatefulSet default/db: 0 of 1 pods.*serviceaccount")
	f.create("{apiVersion: v1, kind: ServiceAccount, metadata: {name: db}}")
	f.until(ready)
	f.report("second")

	f.Log("After a reboot, it waits for the pods of that workload.")
	f.boot("third")
	f.until("AddonDegraded: .*StatefulSet default/db: pod db-0: it is shown as ready, but is not running")
	f.report("third")
	f.until(ready)

	f.Log("It also waits for pods that the operator does not own.")
	pathtest.Must(f.T, f.patch(statefulSet, "metadata: {ownerReferences: null}"))
	f.boot("fourth")
	f.until("AddonDegraded: .*may rely on: pod default/db-0: it is shown as ready")
	f.report("fourth")
	f.until(ready)
}

// testOperandsOfBuiltinKinds plays an operator whose workloads no custom resource owns.
func (f *fixture) testOperandsOfBuiltinKinds() {
	const deployments = "/apis/apps/v1/namespaces/default/deployments/"
	workload := func(kind, name, metadata, image string) string {
		return fmt.Sprintf(`{apiVersion: apps/v1, kind: %s, metadata: {name: %s, %s}, spec: {selector: {matchLabels: {app: %[2]s}},
  template: {metadata: {labels: {app: %[2]s}}, spec: {containers: [{name: a, image: %[4]s}]}}}}`, kind, name, metadata, image)
	}
	f.set(cloudv1.Addon{Name: "storage", Manifest: workload("Deployment", "operator", "", "operator")})
	f.until(ready)

	f.Log("An add-on is degraded by a workload that its Deployment owns, but not by one without an owner.")
	f.create(workload("Deployment", "attacher", "", "missing"))
	f.create(workload("DaemonSet", "plugin", f.ownedBy("apps/v1", "Deployment", deployments+"operator"), "missing"))
	f.until("AddonDegraded: .*DaemonSet default/plugin: 0 of 1 pods.*ImagePullBackOff.*because Deployment operator owns it")

	f.Log("A label on the owner exempts it.")
	pathtest.Must(f.T, f.patch(deployments+"operator", "metadata: {labels: {freehold.dev/required-by: none}}"))
	f.until(ready)

	f.Log("A label makes the one without an owner count.")
	pathtest.Must(f.T, f.patch(deployments+"attacher", "metadata: {labels: {freehold.dev/required-by: storage}}"))
	f.until("AddonDegraded: .*Deployment default/attacher: 0 of 1 pods")
	f.remove(deployments + "attacher")
	f.until(ready)

	f.Log("All workloads in the namespace of an operator count.")
	storage := cloudv1.Addon{Name: "storage", Namespace: "storage", Manifest: workload("Deployment", "operator", "", "operator") + `
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: operator}, roleRef: {kind: ClusterRole, name: edit}}
---
` + fleetDefinition}
	withFleet := storage
	withFleet.Manifest += "\n---\n{apiVersion: shop.test/v1, kind: Fleet, metadata: {name: extra}}"
	f.set(withFleet)
	f.until(ready)
	f.create(workload("Deployment", "attacher", "namespace: storage", "missing"))
	f.until("AddonDegraded: .*Deployment storage/attacher: 0 of 1 pods.*the operator's namespace")

	f.Log("An upgrade can drop the owner of a broken one.")
	const fleet = "/apis/shop.test/v1/fleets/extra"
	pathtest.Must(f.T, f.patch("/apis/apps/v1/namespaces/storage/deployments/attacher", "metadata: {"+f.ownedBy("shop.test/v1", "Fleet", fleet)+"}"))
	f.until("AddonDegraded: .*because Fleet extra owns it")
	f.set(storage)
	f.until(ready)
	f.checkExist(false, fleet)
}

// ownedBy returns the metadata that makes the object at path the controller of another.
func (f *fixture) ownedBy(apiVersion, kind, path string) string {
	var o liveObject
	pathtest.Must(f.T, f.api.get(f.Context(), path, &o))
	return fmt.Sprintf("ownerReferences: [{apiVersion: %s, kind: %s, name: %s, uid: %q, controller: true}]", apiVersion, kind, o.Metadata.Name, o.Metadata.UID)
}

func (f *fixture) testPlugins() {
	f.Log("A provisioner stays while it has volumes.")
	f.update(func(s *cloudv1.TenantSpec) { s.Plugins.CSI.Type = "local-path" })
	f.until(ready)
	const provisioner = "/apis/apps/v1/namespaces/local-path-storage/deployments/local-path-provisioner"
	pathtest.Must(f.T, f.patch(provisioner, "spec: {template: {spec: {containers: [{name: a, image: missing}]}}}"))
	if !f.until("AddonDegraded")[0].Unused {
		f.Error("a broken plugin without volumes cannot be turned off")
	}
	f.create(`{apiVersion: v1, kind: PersistentVolume, metadata: {name: local, annotations: {pv.kubernetes.io/provisioned-by: rancher.io/local-path}},
  spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, hostPath: {path: /a}}}`)
	wait.Until(f, "the plugin is in use", func() (string, bool) { return "it is unused", !f.until("AddonDegraded")[0].Unused })
	f.update(func(s *cloudv1.TenantSpec) { s.Plugins.CSI.Type = "none" })
	f.until("AddonFailed: .*PersistentVolume local uses it")
	f.checkExist(true, provisioner)

	f.Log("A Cilium that is already running keeps its version.")
	f.create(idleDaemonSet("cilium", "mirror.test:5000/cilium:v1.17.0@sha256:0"))
	f.update(func(s *cloudv1.TenantSpec) { s.Plugins.CNI = cloudv1.CNI{Type: "cilium", Repository: f.repository} })
	f.until("AddonFailed: .*cni.version.* to 1.17.0")
}
