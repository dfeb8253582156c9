package api_test

import (
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"sigs.k8s.io/yaml"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/store"
)

func clientCertificate(t *testing.T, file []byte, key string) *x509.Certificate {
	t.Helper()
	m := regexp.MustCompile(`(?m)^\s*` + key + `:\s*(\S+)`).FindSubmatch(file)
	if m == nil {
		t.Fatalf("no %s in the file", key)
	}
	text, err := base64.StdEncoding.DecodeString(string(m[1]))
	if err != nil {
		t.Fatal(err)
	}
	block, _ := pem.Decode(text)
	if block == nil {
		t.Fatal("no PEM")
	}
	cert, err := x509.ParseCertificate(block.Bytes)
	if err != nil {
		t.Fatal(err)
	}
	return cert
}

func TestKubeconfig(t *testing.T) {
	p := newFixture(t)
	createCluster(p)
	path := "/api/v1/tenants/prod/kubeconfig"
	p.As("edit").Do("GET", path, nil).WantFailure(409, "Conflict")
	secrets := p.secrets.apply(t, "prod")
	a := p.As("edit").Do("GET", path+"?ttl=1h", nil).Want(200)
	if ct := a.Header.Get("Content-Type"); ct != "application/yaml" || a.Header.Get("Cache-Control") != "no-store" {
		t.Errorf("headers %v", a.Header)
	}
	var config struct {
		CurrentContext string `json:"current-context"`
		Clusters       []struct{ Cluster struct{ Server string } }
	}
	if err := yaml.Unmarshal(a.Body, &config); err != nil {
		t.Fatal(err)
	}
	if config.CurrentContext != "prod" || config.Clusters[0].Cluster.Server != "https://prod.k8s.example.com:6443" {
		t.Errorf("%+v", config)
	}
	cert := clientCertificate(t, a.Body, "client-certificate-data")
	if cert.Subject.CommonName != "freehold:edit-user" || !slices.Equal(cert.Subject.Organization, []string{"system:masters"}) {
		t.Errorf("subject %s", cert.Subject)
	}
	if life := cert.NotAfter.Sub(cert.NotBefore); life < time.Hour || life > 2*time.Hour {
		t.Errorf("certificate lifetime = %s, want about 1h", life)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(secrets.KubernetesCA())
	if _, err := cert.Verify(x509.VerifyOptions{Roots: roots, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}}); err != nil {
		t.Error(err)
	}
	p.As("edit").Do("GET", path, nil).Want(200)
	entries := p.audit()
	if len(entries) != 2 || entries[0]["action"] != "issue-kubeconfig" || entries[0]["principal"] != "edit-user" || entries[0]["name"] != "prod" {
		t.Errorf("audit %v", entries)
	}
	for _, e := range entries {
		for _, v := range e {
			if s, _ := v.(string); strings.Contains(s, "BEGIN") {
				t.Error("a secret in the audit log")
			}
		}
	}
}

func TestTalosconfig(t *testing.T) {
	p := newFixture(t)
	createCluster(p)
	p.secrets.apply(t, "prod")
	a := p.As("edit").Do("GET", "/api/v1/tenants/prod/talosconfig", nil).Want(200)
	var config struct {
		Context  string
		Contexts map[string]struct{ Endpoints, Nodes []string }
	}
	if err := yaml.Unmarshal(a.Body, &config); err != nil {
		t.Fatal(err)
	}
	c := config.Contexts["prod"]
	if config.Context != "prod" || !slices.Equal(c.Endpoints, []string{"10.0.0.1"}) || !slices.Equal(c.Nodes, []string{"10.0.0.1", "10.0.0.2", "10.0.0.3"}) {
		t.Errorf("%+v", config)
	}
	if cert := clientCertificate(t, a.Body, "crt"); !slices.Equal(cert.Subject.Organization, []string{"os:admin"}) {
		t.Errorf("subject %s", cert.Subject)
	}
}

func TestCredentialErrors(t *testing.T) {
	p := newFixture(t)
	p.post("/api/v1/tenants", with(tenantBody("prod"), "spec/controlPlaneEndpoint", nil)).Want(201)
	p.secrets.apply(t, "prod")
	for _, what := range []string{"kubeconfig", "talosconfig"} {
		path := "/api/v1/tenants/prod/" + what
		for _, ttl := range []string{"x", "-1h", "0", "30s", "9000h", "1"} {
			p.As("edit").Do("GET", path+"?ttl="+ttl, nil).WantFailure(400, "BadRequest", "ttl")
		}
		p.As("edit").Do("GET", path, nil).WantFailure(409, "Conflict")
		p.As("edit").Do("GET", "/api/v1/tenants/none/"+what, nil).WantFailure(404, "NotFound")
	}
	// A derived endpoint is sufficient.
	p.update(func(tx store.Tx) error {
		tenant, err := cloud.Tenants.Get(tx, "prod")
		if err != nil {
			return err
		}
		tenant.Status.ControlPlaneEndpoint = "https://10.0.0.1:6443"
		return cloud.Tenants.Update(tx, tenant)
	})
	p.As("edit").Do("GET", "/api/v1/tenants/prod/kubeconfig", nil).Want(200)
	p.delete("/api/v1/tenants/prod").Want(200)
	for _, what := range []string{"kubeconfig", "talosconfig"} {
		p.As("edit").Do("GET", "/api/v1/tenants/prod/"+what, nil).WantFailure(409, "Conflict")
	}
}

func TestOperationRoles(t *testing.T) {
	p := newFixture(t)
	cp, _ := createCluster(p)
	p.secrets.apply(t, "prod")
	rank := map[string]int{"view": 1, "edit": 2, "admin": 3}
	n := 0
	for _, op := range p.operations() {
		n++
		path := strings.NewReplacer("{name}", "prod", "{ng}", "prod-worker", "{id}", cp, "{type}", "metal").Replace(op.Path)
		access := op.Extensions["x-access"].(string)
		p.As("").Do(op.Method, path, nil).WantFailure(401, "Unauthorized")
		for role := range rank {
			a := p.As(identity.Role(role)).Do(op.Method, path+"?resourceVersion=1", nil)
			if allowed := a.Status != 403 && a.Status != 401; allowed != (rank[role] >= rank[access]) {
				t.Errorf("%s %s requires %s; %s got %d", op.Method, path, access, role, a.Status)
			}
		}
	}
	if n < 35 {
		t.Errorf("only %d operations", n)
	}
	for _, what := range []string{"kubeconfig", "talosconfig"} {
		p.As("view").Do("GET", "/api/v1/tenants/prod/"+what, nil).WantFailure(403, "Forbidden")
	}
}
