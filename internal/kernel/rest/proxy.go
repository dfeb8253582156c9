package rest

import (
	"context"
	"fmt"
	"net/http"
	"net/netip"
	"slices"
	"strings"
)

// Proxies holds the networks of the reverse proxies whose X-Forwarded-For and X-Forwarded-Proto
// headers are trusted.
type Proxies []netip.Prefix

// ParseProxies parses IP addresses and CIDR prefixes. Each value may be a comma-separated list.
func ParseProxies(values []string) (Proxies, error) {
	var proxies Proxies
	for text := range strings.FieldsSeq(strings.ReplaceAll(strings.Join(values, ","), ",", " ")) {
		prefix, err := netip.ParsePrefix(text)
		if addr, addrErr := netip.ParseAddr(text); addrErr == nil {
			prefix, err = addr.Unmap().Prefix(addr.Unmap().BitLen())
		}
		if err != nil {
			return nil, fmt.Errorf("%q is not an IP address or a CIDR prefix such as 10.0.0.0/24", text)
		}
		proxies = append(proxies, prefix)
	}
	return proxies, nil
}

func (p Proxies) contains(addr netip.Addr) bool {
	return slices.ContainsFunc(p, func(prefix netip.Prefix) bool { return prefix.Contains(addr) })
}

// resolve applies the X-Forwarded headers of a request from a trusted proxy. It returns a copy of r for
// which [ClientAddr] and [IsHTTPS] describe the original client. Other requests are returned unchanged.
func (p Proxies) resolve(r *http.Request) *http.Request {
	client := ClientAddr(r)
	if !p.contains(client) {
		return r
	}
	// Each proxy appends the address of its peer. Everything before the last untrusted address may
	// have been forged by the client.
	forwardedFor := strings.Join(r.Header.Values("X-Forwarded-For"), ",")
	hops := strings.Split(forwardedFor, ",")
	for _, hop := range slices.Backward(hops) {
		addr := parseAddr(strings.TrimSpace(hop))
		if !addr.IsValid() {
			break
		}
		client = addr
		if !p.contains(client) {
			break
		}
	}
	scheme, _, _ := strings.Cut(r.Header.Get("X-Forwarded-Proto"), ",")
	r = r.WithContext(context.WithValue(r.Context(), forwardedTLSKey, strings.EqualFold(scheme, "https")))
	r.RemoteAddr = netip.AddrPortFrom(client, 0).String()
	return r
}

// ClientAddr returns the IP address of the client, also behind a trusted proxy. It returns the zero
// address if there is none, as on a Unix socket.
func ClientAddr(r *http.Request) netip.Addr { return parseAddr(r.RemoteAddr) }

// IsHTTPS reports whether the client used TLS to reach the server or a trusted proxy.
func IsHTTPS(r *http.Request) bool { return r.TLS != nil || r.Context().Value(forwardedTLSKey) == true }

// parseAddr parses an IP address with an optional port. It returns the zero address on failure.
func parseAddr(text string) netip.Addr {
	withPort, err := netip.ParseAddrPort(text)
	addr := withPort.Addr()
	if err != nil {
		addr, _ = netip.ParseAddr(text)
	}
	return addr.Unmap().WithZone("")
}
