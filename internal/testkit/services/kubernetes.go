package services

import (
	"crypto/tls"
	"fmt"
	"net/http"
	"os/exec"
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// KubernetesToken is the bearer token of a [ControlPlane]'s administrator.
const KubernetesToken = "secret"

// ControlPlane is kube-apiserver with etcd. Its certificate is self-signed.
type ControlPlane struct {
	URL string
	// Kubeconfig is the path of the administrator's kubeconfig.
	Kubeconfig string
	PIDs       []int

	t   testing.TB
	dir string
}

// Kubernetes runs a control plane with its data in dir until the test ends. The flags are for kube-apiserver.
func Kubernetes(t testing.TB, dir string, flags ...string) *ControlPlane {
	t.Helper()
	etcd := "http://127.0.0.1:" + Port(t)
	port := Port(t)
	c := &ControlPlane{URL: "https://127.0.0.1:" + port, t: t, dir: dir}
	c.Kubeconfig = writeFile(t, filepath.Join(dir, "kubeconfig"), `current-context: test
clusters: [{name: test, cluster: {server: %q, insecure-skip-tls-verify: true}}]
users: [{name: test, user: {token: %s}}]
contexts: [{name: test, context: {cluster: test, user: test}}]`, c.URL, KubernetesToken)
	writeFile(t, filepath.Join(dir, "tokens"), "%s,admin,admin,system:masters\n", KubernetesToken)
	key := exec.CommandContext(t.Context(), "openssl", "ecparam", "-genkey", "-name", "prime256v1", "-noout", "-out", filepath.Join(dir, "key"))
	proctest.Run(t, key)
	c.Start("etcd", "--listen-client-urls="+etcd, "--advertise-client-urls="+etcd, "--listen-peer-urls=http://127.0.0.1:0")
	flags = append(flags, "--etcd-servers="+etcd, "--bind-address=127.0.0.1", "--secure-port="+port, "--cert-dir=certs",
		"--advertise-address=192.0.2.1", "--endpoint-reconciler-type=none", "--service-cluster-ip-range=10.0.0.0/24", "--token-auth-file=tokens",
		"--service-account-issuer=test", "--service-account-key-file=key", "--service-account-signing-key-file=key")
	c.Start("kube-apiserver", flags...)
	transport := &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, DisableKeepAlives: true}
	api := apitest.Client{T: t, URL: c.URL, Token: KubernetesToken, HTTP: &http.Client{Transport: transport}}
	wait.NoError(t, "kube-apiserver is ready", func() error {
		res, err := api.Try(http.MethodGet, "/readyz", nil)
		if err == nil && res.Status != http.StatusOK {
			return fmt.Errorf("/readyz returned status %d", res.Status)
		}
		return err
	})
	return c
}

// Start runs another component, such as kube-controller-manager, until the test ends.
func (c *ControlPlane) Start(name string, args ...string) {
	c.t.Helper()
	cmd := exec.CommandContext(c.t.Context(), filepath.Join(proctest.Tool(c.t, "kubernetes"), name), args...)
	cmd.Dir = c.dir
	c.PIDs = append(c.PIDs, proctest.Start(c.t, cmd).PID())
}
