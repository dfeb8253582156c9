package outbound

import (
	"cmp"
	"crypto/tls"
	"net/http"
	"net/url"
	"strings"
)

// Origin is an HTTPS server that is verified by other means than the system CAs. The zero value
// matches no server.
type Origin struct {
	URL *url.URL
	TLS *tls.Config
}

// Wrap returns a transport like t that uses o.TLS for requests to o, and only for those.
func (o Origin) Wrap(t *http.Transport) http.RoundTripper {
	if o.URL == nil {
		return t
	}
	own := t.Clone()
	own.TLSClientConfig = o.TLS.Clone()
	return originTransport{origin: originOf(o.URL), own: own, other: t}
}

type originTransport struct {
	origin     [3]string
	own, other *http.Transport
}

func (t originTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	if originOf(req.URL) == t.origin {
		return t.own.RoundTrip(req)
	}
	return t.other.RoundTrip(req)
}

// CloseIdleConnections is called by the method of [http.Client] with the same name.
func (t originTransport) CloseIdleConnections() {
	t.own.CloseIdleConnections()
	t.other.CloseIdleConnections()
}

func originOf(u *url.URL) [3]string {
	return [3]string{u.Scheme, strings.ToLower(u.Hostname()), cmp.Or(u.Port(), "443")}
}
