// Package kubetest runs a real Kubernetes control plane for tests: etcd, kube-apiserver and
// kube-controller-manager. There is no scheduler and no kubelet, so tests play those parts.
//
// A package that uses it needs "kubernetes" in tools/test.sh.
package kubetest

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"k8s.io/client-go/rest"

	"freehold.dev/freehold/internal/testkit/services"
	"freehold.dev/freehold/internal/testkit/wait"
)

// Cluster is a control plane without nodes. As on Talos, it enforces RBAC and allows privileged pods.
type Cluster struct {
	*services.ControlPlane
	// Config connects as an administrator, without a rate limit.
	Config *rest.Config
}

// Start runs a cluster with the named controllers, such as "deployment", until the test ends.
func Start(t testing.TB, controllers ...string) *Cluster {
	t.Helper()
	dir := t.TempDir()
	plane := services.Kubernetes(t, dir, "--allow-privileged", "--authorization-mode=RBAC")
	plane.Start("kube-controller-manager", "--kubeconfig="+plane.Kubeconfig, "--secure-port=0", "--leader-elect=false",
		"--controllers="+strings.Join(controllers, ","), "--attach-detach-reconcile-sync-period=1s")
	ca, err := os.ReadFile(filepath.Join(dir, "certs", "apiserver.crt"))
	if err != nil {
		t.Fatal(err)
	}
	return &Cluster{ControlPlane: plane, Config: &rest.Config{
		Host:        plane.URL,
		BearerToken: services.KubernetesToken,
		CAData:      ca,
		QPS:         -1,
		Timeout:     wait.Timeout,
	}}
}
