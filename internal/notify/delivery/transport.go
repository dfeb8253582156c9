package delivery

import (
	"crypto/tls"
	"fmt"
	"net/http"

	"github.com/nicholas-fedor/shoutrrr/pkg/services/push/ntfy"
	"github.com/nicholas-fedor/shoutrrr/pkg/types"

	"freehold.dev/freehold/internal/kernel/download"
)

// transport connects only to the addresses that downloads may use, and honors the same proxy.
type transport struct{ next http.RoundTripper }

func newTransport(config *tls.Config) transport {
	next := download.NewTransport(0)
	next.TLSClientConfig = config
	return transport{next}
}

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

// replaceTransport gives a [transport] to a service that does not use the default one.
func replaceTransport(s types.Service) {
	switch s := s.(type) {
	case *ntfy.Service:
		config := &tls.Config{InsecureSkipVerify: s.Config.DisableTLSVerification} //nolint:gosec // only if the URL asks for it
		s.SetHTTPClient(&http.Client{Transport: newTransport(config)})
	case interface{ GetHTTPClient() *http.Client }:
		client := s.GetHTTPClient()
		if own, ok := client.Transport.(*http.Transport); ok {
			client.Transport = newTransport(own.TLSClientConfig)
		}
	}
}
