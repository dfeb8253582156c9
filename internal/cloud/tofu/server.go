package tofu

import (
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
)

// ServerUser is a built-in provider that calls the server's API.
type ServerUser interface {
	// UseServer is called before the provider is served. The transport sends every request to the
	// server, whatever its host, with the run's credential, which OpenTofu therefore never sees.
	UseServer(http.RoundTripper)
}

// ProviderPath returns the prefix under which the state backend accepts the API requests of a
// tenant's built-in providers.
func ProviderPath(tenant string) string { return "/api/v1/tenants/" + tenant + "/provider" }

// serverTransport looks up the server's address for each request, because a restart changes it.
type serverTransport struct{ run *Request }

func (t serverTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	base, err := os.ReadFile(filepath.Join(filepath.Dir(t.run.Template), backendURLFile))
	r = r.Clone(r.Context())
	if err == nil {
		r.URL, err = url.Parse(strings.TrimSpace(string(base)) + ProviderPath(t.run.Tenant) + r.URL.RequestURI())
	}
	if err != nil {
		if r.Body != nil {
			_ = r.Body.Close()
		}
		return nil, fmt.Errorf("look up the server's address: %w", err)
	}
	r.Host = ""
	r.SetBasicAuth(t.run.Run, t.run.Credential)
	return direct.RoundTrip(r)
}
