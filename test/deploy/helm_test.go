//go:build integration

package deploy

import (
	"encoding/base64"
	"fmt"
	"path/filepath"
	"regexp"
	"syscall"
	"testing"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// example returns the YAML block of a how-to guide that contains text.
func example(t *testing.T, page, text string) string {
	t.Helper()
	block := regexp.MustCompile("(?s)```yaml\n([^`]*" + regexp.QuoteMeta(text) + "[^`]*)```").FindStringSubmatch(readFile(t, repository, "docs/how-to", page+".md"))
	if block == nil {
		t.Fatalf("%s has no example with %q", page, text)
	}
	return block[1]
}

func TestChartRejectsBadValues(t *testing.T) {
	const postgres = "postgresql.urlSecret.name=db,"
	for values, want := range map[string]string{
		"image.tag=":            "set image.repository, and image.tag or image.digest",
		"replicas=2":            "SQLite supports one replica",
		postgres + "replicas=2": "set s3.url or blobs.existingClaim",
		postgres + "persistence.existingClaim=data":      "persistence.existingClaim is for SQLite",
		postgres + "nats.expose=true":                    "nats.expose needs",
		"postgresql.rootKeySecret.name=key":              "needs postgresql.urlSecret.name",
		"s3.url=https://s3/b":                            "s3.credentialsSecret.name must be set",
		"s3.url=https://s3/b,blobs.existingClaim=blobs":  "cannot be combined",
		"nats.caSecret.name=ca":                          "need nats.url",
		"tls.enabled=false,tls.secretName=tls":           "needs tls.enabled",
		"tls.enabled=false":                              "set trustedProxies",
		"ingress.enabled=true,ingress.host=a":            "set trustedProxies",
		"ingress.enabled=true,trustedProxies={10.0.0.1}": "needs ingress.host",
		"oidc.issuer=https://id":                         "must be set together",
		"backups.interval=6h":                            "backups would be lost",
		"backups.interval=6h,blobs.existingClaim=blobs":  "backups.passphraseSecret.name",
		"oidc.roles.ops=root":                            "/oidc/roles/ops",
		"replicaCount=3":                                 "replicaCount",
	} {
		_, err := helm(t, "", "template", chart, "--set=image.repository=freehold,image.tag=v1", "--set="+values)
		// The first line is the command.
		if !regexp.MustCompile("(?s)\n.*" + regexp.QuoteMeta(want)).MatchString(fmt.Sprint(err)) {
			t.Errorf("%s: got %v, want an error with %q", values, err, want)
		}
	}
}

func TestChart(t *testing.T) {
	cluster := newCluster(t)

	t.Run("SQLite", func(t *testing.T) {
		_, err := helm(t, "", "lint", "--strict", chart, "--set=image.repository=freehold,image.tag=v1")
		check(t, err)
		r := cluster.newRelease(t)
		start := func(tag string) (cli, func(syscall.Signal) error) {
			pod := r.pods(1, tag)[0]
			c := r.container(pod, "")
			stop, freehold := daemon(t, c.command(t)), c.cli(t)
			_, err := freehold.input(r.secret("freehold-admin", "password"), "login", r.probe(pod, c), "--username", "admin", "--password-stdin")
			check(t, err)
			freehold.run(t, "status")
			return freehold, stop
		}
		r.apply("v1", "")
		freehold, stop := start("v1")
		freehold.run(t, "create", "node", "edge")
		check(t, stop(syscall.SIGTERM))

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
		daemon(t, c.command(t))
		_, err := c.cli(t).input(password, "login", r.probe(pod, c), "--username", "admin", "--password-stdin", "--certificate-authority", filepath.Join(dir, "crt"))
		check(t, err)
		ingress, err := r.NetworkingV1().Ingresses(r.namespace).Get(t.Context(), "freehold", metav1.GetOptions{})
		check(t, err)
		service, err := r.CoreV1().Services(r.namespace).Get(t.Context(), "freehold", metav1.GetOptions{})
		check(t, err)
		if backend := ingress.Spec.Rules[0].HTTP.Paths[0].Backend.Service; backend.Name != service.Name || backend.Port.Name != service.Spec.Ports[0].Name {
			t.Errorf("the Ingress sends to %v, but the Service has %v", backend, service.Spec.Ports)
		}
	})

	t.Run("Replicas", func(t *testing.T) {
		r, values := cluster.newRelease(t), example(t, "run-on-kubernetes", "postgresql:")
		r.apply("v1", values)
		r.pods(3, "v1")
		_, err := r.PolicyV1().PodDisruptionBudgets(r.namespace).Get(t.Context(), "freehold", metav1.GetOptions{})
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
