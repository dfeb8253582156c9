//go:build integration

package metal

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/pki"
	"freehold.dev/freehold/internal/testkit/wait"
)

// knock makes a request by a client of the host's, over TLS with the certificates, and answers the status, or "" and why
// there is none.
func (h *host) knock(url string, config *tls.Config) (string, error) {
	if config != nil && len(config.Certificates) > 0 {
		// Also where the server says that it is of no use.
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &config.Certificates[0], nil }
	}
	client := &http.Client{Timeout: wait.Timeout, Transport: &http.Transport{DialContext: h.dial, TLSClientConfig: config, DisableKeepAlives: true}}
	response, err := client.Get(url)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	data, err := io.ReadAll(response.Body)
	return fmt.Sprint(response.StatusCode, " ", string(data)), err
}

func TestListenersServeWhomTheyAreFor(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	h := r.newHost()
	folder := filepath.Join(h.base, "pki")
	authority, err := os.ReadFile(filepath.Join(folder, "ca.crt"))
	if err != nil {
		t.Fatal(err)
	}
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(authority)
	pair := func(folder, name string) []tls.Certificate {
		t.Helper()
		c, err := tls.LoadX509KeyPair(filepath.Join(folder, name+".crt"), filepath.Join(folder, name+".key"))
		if err != nil {
			t.Fatal(err)
		}
		return []tls.Certificate{c}
	}
	// Another region has an atlas and nodes, too.
	elsewhere := t.TempDir()
	err = pki.Folder(elsewhere, time.Now(), map[string]pki.Subject{
		"atlas": {Name: "atlas", Role: pki.Atlas}, "node": {Name: "dev", Role: pki.Node, Hosts: []string{"127.0.0.1"}},
	})
	if err != nil {
		t.Fatal(err)
	}
	atlas, node := pair(folder, "atlas"), pair(folder, "node")
	const vms, snapshot = "/v1/vms", "/v1/migrations/m-1/snapshot?virtual_machine_id=web"
	for name, c := range map[string]struct {
		url     string
		config  *tls.Config
		refused string // the pattern of the TLS error
	}{
		"atlas":                          {h.api + vms, &tls.Config{Certificates: atlas}, ""},
		"a node at the coordination API": {h.coordination + snapshot, &tls.Config{Certificates: node}, ""},
		"nobody":                         {h.api + vms, &tls.Config{}, "certificate required"},
		"nobody, for the documentation":  {h.api + "/docs", &tls.Config{}, "certificate required"},
		"nobody at the coordination API": {h.coordination + snapshot, &tls.Config{}, "certificate required"},
		"another region's atlas":         {h.api + vms, &tls.Config{Certificates: pair(elsewhere, "atlas")}, "bad certificate|unknown certificate authority"},
		"another region's node":          {h.coordination + snapshot, &tls.Config{Certificates: pair(elsewhere, "node")}, "bad certificate|unknown certificate authority"},
		"a node at the atlas' API":       {h.api + vms, &tls.Config{Certificates: node}, "bad certificate"},
		"atlas at the coordination API":  {h.coordination + snapshot, &tls.Config{Certificates: atlas}, "bad certificate"},
		"TLS 1.2":                        {h.api + vms, &tls.Config{Certificates: atlas, MaxVersion: tls.VersionTLS12}, "protocol version"},
	} {
		c.config.RootCAs = pool
		if c.config.MaxVersion == 0 {
			c.config.MinVersion = tls.VersionTLS13
		}
		got, err := h.knock(c.url, c.config)
		if c.refused == "" {
			if err != nil {
				t.Errorf("%s: %v", name, err)
			}
		} else if err == nil || !regexp.MustCompile(c.refused).MatchString(err.Error()) {
			t.Errorf("%s: %q, %v; want it to be refused by %s", name, got, err, c.refused)
		}
	}
	for _, url := range []string{h.api + vms, h.coordination + snapshot} {
		got, err := h.knock("http"+strings.TrimPrefix(url, "https"), nil)
		if err == nil && !strings.HasPrefix(got, "400 ") {
			t.Errorf("without TLS %s is answered with %q", url, got)
		}
	}

	t.Run("migrations are answered with 501", func(t *testing.T) {
		for _, route := range []string{
			"PUT /source", "POST /snapshot", "POST /stream", "POST /stop", "POST /start", "POST /destroy", "DELETE ",
		} {
			method, path, _ := strings.Cut(route, " ")
			url := h.coordination + "/v1/migrations/m-1" + path + "?virtual_machine_id=web"
			request, err := http.NewRequestWithContext(t.Context(), method, url, http.NoBody)
			if err != nil {
				t.Fatal(err)
			}
			response, err := h.client("node").Do(request)
			if err != nil {
				t.Fatal(err)
			}
			data, _ := io.ReadAll(response.Body)
			response.Body.Close()
			if response.StatusCode != http.StatusNotImplemented || !strings.Contains(string(data), `"not_implemented"`) {
				t.Errorf("%s: %s %s", route, response.Status, data)
			}
		}
		h.call(http.StatusNotImplemented, http.MethodPut, "/v1/migrations/m-1", nil)
	})
	t.Run("the documentation needs no network", func(t *testing.T) {
		if a := h.call(http.StatusOK, http.MethodGet, "/health", nil); a.word("status") != "ok" {
			t.Errorf("%s", a.text)
		}
		page := h.call(http.StatusOK, http.MethodGet, "/docs", nil)
		if kind := page.header.Get("Content-Type"); !strings.HasPrefix(kind, "text/html") {
			t.Errorf("the page is %s", kind)
		}
		// What it refers to, and what it may load, is its own.
		for _, m := range regexp.MustCompile(`(?:src|href|action)\s*=\s*["']?([^"'\s>]+)|url\(([^)]+)\)|@import|fetch\(([^)]+)\)`).FindAllStringSubmatch(page.text, -1) {
			if strings.Contains(m[0], "//") {
				t.Errorf("the page refers to %s", m[0])
			}
		}
		if policy := page.header.Get("Content-Security-Policy"); !strings.Contains(policy, "default-src 'none'") {
			t.Errorf("the page may load what it likes: %q", policy)
		}
		var document struct {
			OpenAPI string
			Paths   map[string]map[string]any
		}
		swagger := h.call(http.StatusOK, http.MethodGet, "/docs/swagger.json", nil)
		if err := json.Unmarshal([]byte(swagger.text), &document); err != nil || document.OpenAPI != "3.1.0" || len(document.Paths) == 0 {
			t.Fatalf("%v: %s", err, tail(swagger.text, 500))
		}
		// Each reference has its end.
		for _, m := range regexp.MustCompile(`"\$ref":"#/([^"]+)"`).FindAllStringSubmatch(swagger.text, -1) {
			var at any = swagger.body
			for _, name := range strings.Split(m[1], "/") {
				in, _ := at.(map[string]any)
				at = in[name]
			}
			if at == nil {
				t.Errorf("the document has no #/%s", m[1])
			}
		}
	})
}
