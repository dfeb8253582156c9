//go:build integration && soak

//soak:part addons

package addons

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	appsv1 "k8s.io/api/apps/v1"
	"sigs.k8s.io/yaml"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestCiliumChart(t *testing.T) {
	f := newFixture(t)
	f.publish(proctest.Tool(t, "cilium-chart"))
	f.update(func(s *cloudv1.TenantSpec) {
		s.Plugins.CNI = cloudv1.CNI{Type: "cilium", Repository: f.repository, Version: "9.9.9"}
	})
	f.until("AddonFailed: .*cilium 9.9.9.*no such version")
	f.update(func(s *cloudv1.TenantSpec) { s.Plugins.CNI.Version = "" })
	f.until(ready)
	ca := f.read(secretsPath + "/cilium-ca")

	f.update(func(s *cloudv1.TenantSpec) { s.Plugins.CNI.Values = "kubeProxyReplacement: true" })
	f.until(ready)
	f.untilContains("/apis/apps/v1/namespaces/kube-system/daemonsets/cilium", "7445")
	if ca == "" || f.read(secretsPath+"/cilium-ca") != ca {
		t.Error("the upgrade replaced Cilium's CA")
	}
}

// TestHomelabApplication applies the YAML of the guide, with MetalLB's chart and the real local-path provisioner.
func TestHomelabApplication(t *testing.T) {
	f := newFixture(t, "persistentvolume-binder")
	page, err := os.ReadFile("../../../../docs/how-to/build-a-homelab.md")
	blocks := regexp.MustCompile("(?s)```yaml\n(.*?)```").FindAllStringSubmatch(string(page), -1)
	var spec cloudv1.TenantSpec
	pathtest.Must(t, err, yaml.UnmarshalStrict([]byte(blocks[0][1]), &spec))
	spec.Addons[0].Chart.Repository = f.publish(proctest.Tool(t, "metallb-chart")).Repository
	for _, name := range []string{"default", "metallb-system", "local-path-storage"} { // Talos enforces this level by default.
		f.create("{apiVersion: v1, kind: Namespace, metadata: {name: " + name + ", labels: {pod-security.kubernetes.io/enforce: baseline}}}")
	}
	f.update(func(s *cloudv1.TenantSpec) { s.Plugins.CSI.Type, s.Addons = "local-path", spec.Addons })

	// MetalLB's controller does not run, so only the schemas can validate the pool.
	f.until("lan-addresses: .*failed calling webhook")
	pathtest.Must(t, f.patch("/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations/metallb-webhook-configuration", "webhooks: []"))
	f.until(ready)

	f.startProvisioner()
	f.create(blocks[1][1])
	const claim = "/api/v1/namespaces/default/persistentvolumeclaims/data-postgres-0"
	f.untilContains(claim, `"storageClassName":"local-path"`)
	pathtest.Must(t, f.patch(claim, "metadata: {annotations: {volume.kubernetes.io/selected-node: ash}}")) // as the scheduler does
	f.untilContains(claim, `"phase":"Bound"`)
	f.untilContains("/api/v1/persistentvolumes", `"local":{"path":"/var/mnt/`+cloudv1.LocalVolume+"/")
}

// startProvisioner runs the local-path provisioner with the arguments and the permissions of its pod.
func (f *fixture) startProvisioner() {
	const namespace = "/namespaces/local-path-storage/"
	var deployment appsv1.Deployment
	var config struct{ Data map[string]string }
	var token struct{ Status struct{ Token string } }
	pathtest.Must(f.T, f.api.get(f.Context(), "/apis/apps/v1"+namespace+"deployments/local-path-provisioner", &deployment))
	pod := deployment.Spec.Template.Spec
	pathtest.Must(f.T, f.api.get(f.Context(), "/api/v1"+namespace+"configmaps/"+pod.Volumes[0].ConfigMap.Name, &config),
		f.api.do(f.Context(), http.MethodPost, "/api/v1"+namespace+"serviceaccounts/"+pod.ServiceAccountName+"/token", fields{}, &token))
	kubeconfig, err := os.ReadFile(f.plane.Kubeconfig)
	config.Data["kubeconfig"] = strings.Replace(string(kubeconfig), services.KubernetesToken, token.Status.Token, 1)
	dir := f.TempDir()
	for name, text := range config.Data {
		pathtest.Must(f.T, err, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600))
	}
	cmd := exec.Command(proctest.Tool(f.T, "local-path-provisioner"))
	for _, arg := range pod.Containers[0].Command[1:] {
		cmd.Args = append(cmd.Args, strings.Replace(arg, pod.Containers[0].VolumeMounts[0].MountPath, dir, 1))
	}
	port := services.Port(f.T)
	cmd.Env = []string{"KUBECONFIG=" + filepath.Join(dir, "kubeconfig"), "POD_NAMESPACE=" + deployment.Namespace, "HEALTH_PORT=" + port}
	proctest.Start(f.T, cmd)
	wait.Until(f, "the readiness probe succeeds", func() (string, bool) {
		resp, err := http.Get("http://127.0.0.1:" + port + pod.Containers[0].ReadinessProbe.HTTPGet.Path)
		return fmt.Sprint(resp, err), err == nil && resp.StatusCode == http.StatusOK
	})
}
