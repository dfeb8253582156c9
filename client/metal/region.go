package metal

import (
	"context"
	"crypto/tls"
	"net/http"
	"net/url"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client/internal/dial"
)

// FingerprintError means that the server's key does not match the pinned fingerprint.
type FingerprintError = dial.FingerprintError

// Region calls the Freehold server on behalf of a host. Its methods behave like those of [Client].
// The code of an [*Error] is the reason that the server gave, such as "Forbidden".
type Region struct {
	// URL is the server's base URL.
	URL *url.URL
	// TLS is a copy of the client's TLS configuration, for making other connections to the server.
	TLS *tls.Config

	client *Client
}

// NewRegion returns a client without contacting the server. If fingerprint is set, the client trusts
// only that key. Otherwise it trusts the CAs in caFile, or the system CAs if caFile is empty.
//
// If the server presents a new key that the pinned one has endorsed, the client trusts that key instead,
// and calls onKeyRotation, which may be nil.
func NewRegion(server, caFile, fingerprint string, onKeyRotation func(fingerprint string)) (*Region, error) {
	u, err := dial.ParseServer(server)
	if err != nil {
		return nil, err
	}
	transport, err := dial.Transport(caFile, fingerprint, onKeyRotation)
	if err != nil {
		return nil, err
	}
	transport.DisableKeepAlives = true // requests are rare
	// A redirect must not carry the token elsewhere.
	noRedirects := func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	client := New(u.String(), &http.Client{Transport: transport, CheckRedirect: noRedirects})
	client.http.Peer = "server"
	return &Region{URL: u, TLS: transport.TLSClientConfig.Clone(), client: client}, nil
}

// Join adds the host to the region.
func (r *Region) Join(ctx context.Context, in atlasv1.JoinRequest) (out atlasv1.Certificates, err error) {
	_, err = r.client.do(ctx, http.MethodPost, atlasv1.JoinPath, in, &out)
	return out, err
}

// Renew returns a new certificate for the key that the host joined with.
func (r *Region) Renew(ctx context.Context, in atlasv1.RenewRequest) (out atlasv1.Certificates, err error) {
	_, err = r.client.do(ctx, http.MethodPost, atlasv1.RenewPath, in, &out)
	return out, err
}
