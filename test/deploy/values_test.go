//go:build integration

package deploy

import (
	"fmt"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/proctest"
)

const chart = repository + "/deploy/helm/freehold"

// helm runs Helm with values on its standard input.
func helm(t *testing.T, values string, args ...string) (string, error) {
	cmd := exec.CommandContext(t.Context(), proctest.Tool(t, "helm"), args...)
	cmd.Env, cmd.Stdin = []string{"HOME=" + t.TempDir()}, strings.NewReader(values)
	return output(cmd)
}

func TestChartRendersExamples(t *testing.T) {
	const image = "--set=image.repository=freehold,image.tag=v1"
	_, err := helm(t, "", "lint", "--strict", chart, image)
	check(t, err)
	for key, want := range map[string]string{"ingress:": "kind: Ingress", "postgresql:": "kind: PodDisruptionBudget"} {
		manifests, err := helm(t, example(t, "run-on-kubernetes", key), "template", chart, image, "--values=-")
		check(t, err)
		contains(t, manifests, want)
	}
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
