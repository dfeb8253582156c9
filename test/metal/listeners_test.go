//go:build integration

package metal

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/proctest"
)

// getWithTLS sends a GET from the host's namespace and returns the status and body.
func (h *host) getWithTLS(url string, config *tls.Config) (string, error) {
	if config != nil && len(config.Certificates) > 0 {
		// Send the certificate even if the server does not list its CA.
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &config.Certificates[0], nil }
	}
	client := &http.Client{Transport: &http.Transport{DialContext: h.dial, TLSClientConfig: config, DisableKeepAlives: true}}
	response, err := apitest.Client{T: h.t, HTTP: client}.Try(http.MethodGet, url, nil)
	if err != nil {
		return "", err
	}
	return fmt.Sprintf("%d %s", response.Status, response.Body), nil
}

func TestListeners(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost()
	dir := filepath.Join(h.base, "pki")
	ca, err := os.ReadFile(filepath.Join(dir, "ca.crt"))
	if err != nil {
		t.Fatal(err)
	}
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(ca)
	pair := func(dir, name string) []tls.Certificate {
		t.Helper()
		c, err := tls.LoadX509KeyPair(filepath.Join(dir, name+".crt"), filepath.Join(dir, name+".key"))
		if err != nil {
			t.Fatal(err)
		}
		return []tls.Certificate{c}
	}
	// Certificates from another region's CA.
	elsewhere := t.TempDir()
	err = pki.EnsureDir(elsewhere, time.Now(), map[string]pki.Subject{
		"atlas": {Name: "atlas", Role: pki.Atlas}, "node": {Name: "dev", Role: pki.Node, Hosts: []string{"127.0.0.1"}},
	})
	if err != nil {
		t.Fatal(err)
	}
	atlas, node := pair(dir, "atlas"), pair(dir, "node")
	const vms, snapshot = "/v1/vms", "/v1/migrations/m-1/snapshot?virtual_machine_id=web"
	for name, c := range map[string]struct {
		url     string
		config  *tls.Config
		refused string // the pattern of the TLS error
	}{
		"atlas":                           {h.api + vms, &tls.Config{Certificates: atlas}, ""},
		"a node at the coordination API":  {h.coordination + snapshot, &tls.Config{Certificates: node}, ""},
		"no certificate":                  {h.api + vms, &tls.Config{}, "certificate required"},
		"no certificate for the docs":     {h.api + "/docs", &tls.Config{}, "certificate required"},
		"no certificate for coordination": {h.coordination + snapshot, &tls.Config{}, "certificate required"},
		"another region's atlas":          {h.api + vms, &tls.Config{Certificates: pair(elsewhere, "atlas")}, "bad certificate|unknown certificate authority"},
		"another region's node":           {h.coordination + snapshot, &tls.Config{Certificates: pair(elsewhere, "node")}, "bad certificate|unknown certificate authority"},
		"a node at the Atlas API":         {h.api + vms, &tls.Config{Certificates: node}, "bad certificate"},
		"atlas at the coordination API":   {h.coordination + snapshot, &tls.Config{Certificates: atlas}, "bad certificate"},
		"TLS 1.2":                         {h.api + vms, &tls.Config{Certificates: atlas, MaxVersion: tls.VersionTLS12}, "protocol version"},
	} {
		c.config.RootCAs = pool
		if c.config.MaxVersion == 0 {
			c.config.MinVersion = tls.VersionTLS13
		}
		got, err := h.getWithTLS(c.url, c.config)
		if c.refused == "" {
			if err != nil {
				t.Errorf("%s: %v", name, err)
			}
		} else if err == nil || !regexp.MustCompile(c.refused).MatchString(err.Error()) {
			t.Errorf("%s: %q, %v; want an error matching %s", name, got, err, c.refused)
		}
	}
	for _, url := range []string{h.api + vms, h.coordination + snapshot} {
		got, err := h.getWithTLS("http"+strings.TrimPrefix(url, "https"), nil)
		if err == nil && !strings.HasPrefix(got, "400 ") {
			t.Errorf("plaintext request to %s returned %q", url, got)
		}
	}

	t.Run("the documentation needs no network", func(t *testing.T) {
		if a := h.call(http.StatusOK, http.MethodGet, "/health", nil); a.Text("status") != "ok" {
			t.Errorf("%s", a.Body)
		}
		page := h.call(http.StatusOK, http.MethodGet, "/docs", nil)
		if kind := page.Header.Get("Content-Type"); !strings.HasPrefix(kind, "text/html") {
			t.Errorf("the page is %s", kind)
		}
		// The page must not load external resources.
		for _, m := range regexp.MustCompile(`(?:src|href|action)\s*=\s*["']?([^"'\s>]+)|url\(([^)]+)\)|@import|fetch\(([^)]+)\)`).FindAllStringSubmatch(string(page.Body), -1) {
			if strings.Contains(m[0], "//") {
				t.Errorf("the page refers to %s", m[0])
			}
		}
		if policy := page.Header.Get("Content-Security-Policy"); !strings.Contains(policy, "default-src 'none'") {
			t.Errorf("Content-Security-Policy = %q, want default-src 'none'", policy)
		}
		var document struct {
			OpenAPI string
			Paths   map[string]map[string]any
		}
		swagger := h.call(http.StatusOK, http.MethodGet, "/docs/swagger.json", nil)
		if err := json.Unmarshal(swagger.Body, &document); err != nil || document.OpenAPI != "3.1.0" || len(document.Paths) == 0 {
			t.Fatalf("%v: %s", err, proctest.Tail(string(swagger.Body), 500))
		}
		// Every $ref must resolve.
		for _, m := range regexp.MustCompile(`"\$ref":"#/([^"]+)"`).FindAllStringSubmatch(string(swagger.Body), -1) {
			var at any = swagger.Object()
			for name := range strings.SplitSeq(m[1], "/") {
				in, _ := at.(map[string]any)
				at = in[name]
			}
			if at == nil {
				t.Errorf("the document has no #/%s", m[1])
			}
		}
	})
}
