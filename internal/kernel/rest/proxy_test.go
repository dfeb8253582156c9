package rest

import (
	"net/http/httptest"
	"strings"
	"testing"
)

func TestProxiesResolveClient(t *testing.T) {
	proxies, err := ParseProxies([]string{"10.0.0.0/24, ::1", "127.0.0.1"})
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		name, peer string
		forwarded  []string
		want       string
		https      bool
	}{
		{"untrusted peer", "192.0.2.1:1", []string{"198.51.100.1"}, "192.0.2.1", false},
		{"one proxy", "127.0.0.1:1", []string{"198.51.100.1"}, "198.51.100.1", true},
		{"mapped peer", "[::ffff:127.0.0.1]:1", []string{"2001:db8::1"}, "2001:db8::1", true},
		{"forged entry", "[::1]:1", []string{"203.0.113.9, 198.51.100.1"}, "198.51.100.1", true},
		{"forged line", "127.0.0.1:1", []string{"10.0.0.7", "198.51.100.1"}, "198.51.100.1", true},
		{"two proxies", "127.0.0.1:1", []string{"203.0.113.9, 198.51.100.1:4711,10.0.0.5"}, "198.51.100.1", true},
		{"only proxies", "127.0.0.1:1", []string{"10.0.0.6, 10.0.0.5"}, "10.0.0.6", true},
		{"malformed entry", "127.0.0.1:1", []string{"203.0.113.9, unknown"}, "127.0.0.1", true},
		{"no header", "127.0.0.1:1", nil, "127.0.0.1", true},
	} {
		r := httptest.NewRequest("GET", "/", nil)
		r.RemoteAddr, r.Header["X-Forwarded-For"] = c.peer, c.forwarded
		r.Header.Set("X-Forwarded-Proto", "https")
		r.Header.Set("X-Real-IP", "203.0.113.10")
		r = proxies.resolve(r)
		if got := ClientAddr(r).String(); got != c.want || IsHTTPS(r) != c.https {
			t.Errorf("%s: client %s, HTTPS %v; want %s, %v", c.name, got, IsHTTPS(r), c.want, c.https)
		}
	}
	if _, err := ParseProxies([]string{"127.0.0.1,proxy.example.com"}); err == nil || !strings.Contains(err.Error(), `"proxy.example.com"`) {
		t.Errorf("a host name returned %v", err)
	}
}
