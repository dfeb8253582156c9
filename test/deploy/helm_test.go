//go:build integration && soak

//soak:part packaging

package deploy

import (
	"encoding/base64"
	"path/filepath"
	"syscall"
	"testing"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"freehold.dev/freehold/internal/testkit/proctest"
)

func TestChart(t *testing.T) {
	cluster := newCluster(t)

	t.Run("SQLite", func(t *testing.T) {
		r := cluster.newRelease(t)
		start := func(tag string) (cli, *proctest.Process) {
			pod := r.pods(1, tag)[0]
			c := r.container(pod, "")
			server := proctest.Start(t, c.command(t))
			freehold := c.cli(t)
			_, err := freehold.input(r.secret("freehold-admin", "password"), "login", r.probe(pod, c), "--username", "admin", "--password-stdin")
			check(t, err)
			freehold.run(t, "status")
			return freehold, server
		}
		r.apply("v1", "")
		freehold, server := start("v1")
		freehold.run(t, "create", "node", "edge")
		check(t, server.Stop(syscall.SIGTERM))

		// The data and the password survive an upgrade, and even a reinstallation.
		r.apply("v2", "")
		r.pods(1, "v2")
		r.helm("", "uninstall", "freehold")
		r.pods(0, "")
		r.apply("v3", "nats: {expose: true}")
		freehold, _ = start("v3")
		freehold.run(t, "get", "node", "edge")
	})

	t.Run("ExistingSecrets", func(t *testing.T) {
		r, dir := cluster.newRelease(t), t.TempDir()
		run(t, "openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc", "-subj", "/CN=test",
			"-addext", "subjectAltName=IP:127.0.0.1", "-keyout", dir+"/key", "-out", dir+"/crt")
		r.createSecret("mine", map[string]string{
			"pw": password, "credentials": "access:secret", "tls.crt": readFile(t, dir, "crt"), "tls.key": readFile(t, dir, "key"),
		})
		r.apply("v1", example(t, "run-on-kubernetes", "ingress:")+`
adminPasswordSecret: {name: mine, key: pw}
tls: {secretName: mine}
s3: {url: "https://127.0.0.1/bucket", region: eu, credentialsSecret: {name: mine}}
nats: {url: "tls://127.0.0.1:4222", caSecret: {name: mine, key: tls.crt}}
service: {type: LoadBalancer, port: 443}
podLabels: {team: cloud}
tolerations: [{operator: Exists}]
extraArgs: [--log-level=debug]
extraEnv: [{name: FREEHOLD_APPLY_PARALLEL, value: "2"}]
extraVolumes: [{name: mirror, emptyDir: {}}]
extraVolumeMounts: [{name: mirror, mountPath: /mirror}]`)
		pod := r.pods(1, "v1")[0]
		c := r.container(pod, "")
		proctest.Start(t, c.command(t))
		_, err := c.cli(t).input(password, "login", r.probe(pod, c), "--username", "admin", "--password-stdin", "--certificate-authority", filepath.Join(dir, "crt"))
		check(t, err)
		ingress, err := r.networking.Ingresses(r.namespace).Get(t.Context(), "freehold", metav1.GetOptions{})
		check(t, err)
		service, err := r.core.Services(r.namespace).Get(t.Context(), "freehold", metav1.GetOptions{})
		check(t, err)
		if backend := ingress.Spec.Rules[0].HTTP.Paths[0].Backend.Service; backend.Name != service.Name || backend.Port.Name != service.Spec.Ports[0].Name {
			t.Errorf("the Ingress sends to %v, but the Service has %v", backend, service.Spec.Ports)
		}
	})

	t.Run("Replicas", func(t *testing.T) {
		r, values := cluster.newRelease(t), example(t, "run-on-kubernetes", "postgresql:")
		r.apply("v1", values)
		r.pods(3, "v1")
		_, err := r.policy.PodDisruptionBudgets(r.namespace).Get(t.Context(), "freehold", metav1.GetOptions{})
		check(t, err)
		key := r.secret("freehold-root-key", "root-key")
		if raw, err := base64.StdEncoding.DecodeString(key); err != nil || len(raw) != 32 {
			t.Errorf("the root key has %d bytes, %v", len(raw), err)
		}
		r.apply("v2", values)
		if r.secret("freehold-root-key", "root-key") != key {
			t.Error("the upgrade changed the root key")
		}
	})

	t.Run("PostgreSQL", func(t *testing.T) { testPostgreSQL(t, cluster.newRelease(t)) })
}
