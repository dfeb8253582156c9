package delivery

import (
	"crypto/tls"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/nicholas-fedor/shoutrrr/pkg/format"

	"freehold.dev/freehold/internal/kernel/download"
)

// transport connects only to the addresses that downloads may use, and honors the same proxy.
type transport struct{ next http.RoundTripper }

// RoundTrip implements [http.RoundTripper]. It refuses every redirect. Most would turn the request into
// a GET, whose success, for example at a login page, would be mistaken for a delivery.
func (t transport) RoundTrip(r *http.Request) (*http.Response, error) {
	response, err := t.next.RoundTrip(r)
	if err != nil {
		return nil, err
	}
	if response.StatusCode >= http.StatusMultipleChoices && response.StatusCode < http.StatusBadRequest {
		_ = response.Body.Close()
		return nil, fmt.Errorf("the service responded with a redirect (%d); use its final URL", response.StatusCode)
	}
	return response, nil
}

// skipVerifyKeys are the query parameters with which the services turn off the verification of certificates.
var skipVerifyKeys = []string{"skiptlsverify", "insecureskipverify", "disabletlsverification"}

// newClient returns the client for the service of u. It replaces the service's own, and so its TLS settings too.
func newClient(u *url.URL) *http.Client {
	config := &tls.Config{}
	for key, values := range u.Query() {
		if slices.Contains(skipVerifyKeys, strings.ToLower(key)) {
			config.InsecureSkipVerify, _ = format.ParseBool(values[0], false)
		}
	}
	next := download.NewTransport(0)
	next.TLSClientConfig = config
	return &http.Client{Transport: transport{next}}
}
