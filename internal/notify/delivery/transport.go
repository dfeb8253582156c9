package delivery

import (
	"crypto/tls"
	"fmt"
	"net/http"
	"net/url"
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

// oldSkipVerifyKeys holds the former names of the query parameter skiptlsverify, by scheme.
var oldSkipVerifyKeys = map[string]string{"gotify": "insecureskipverify", "ntfy": "disabletlsverification"}

// newClient returns the client for the service of u. It replaces the service's own, and so its TLS settings too.
func newClient(u *url.URL) *http.Client {
	config := &tls.Config{}
	for key, values := range u.Query() {
		key = strings.ToLower(key)
		oldKey, hasOldKey := oldSkipVerifyKeys[u.Scheme]
		isSkipKey := key == "skiptlsverify" || (hasOldKey && key == oldKey)
		if enabled, _ := format.ParseBool(values[0], false); isSkipKey && enabled {
			config.InsecureSkipVerify = true
		}
	}
	next := download.NewTransport(0)
	next.TLSClientConfig = config
	return &http.Client{Transport: transport{next}}
}
