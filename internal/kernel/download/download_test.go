package download

import (
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"testing"
)

func TestCheckHost(t *testing.T) {
	for host, refused := range map[string]bool{
		"169.254.169.254": true, "::ffff:169.254.169.254": true, "fe80::1%eth0": true, "fd00:ec2::254": true, "100.100.100.200": true,
		"\uff1169.254.169.254": true, "169.254.169.254.": true, "2852039166": true, "0XA9FEA9FE": true, "0251.254.169.254": true,
		"1.example.com": false, "2001:db8::1": false,
		"10.0.0.1": false, "127.0.0.1": false, "example.com": false,
	} {
		if err := CheckHost(host); IsPermanent(err) != refused {
			t.Errorf("CheckHost(%s) = %v", host, err)
		}
	}
}

// The dialer sees resolved addresses, so this also covers names.
func TestDialerRefusesMetadataAddress(t *testing.T) {
	if _, err := NewTransport(0).DialContext(t.Context(), "tcp", "169.254.169.254:80"); !IsPermanent(err) {
		t.Errorf("got %v, want a refusal", err)
	}
}

func TestClient(t *testing.T) {
	mux := http.NewServeMux()
	mux.Handle("/moved", http.RedirectHandler("/file", http.StatusFound))
	mux.Handle("/loop", http.RedirectHandler("/loop", http.StatusFound))
	mux.Handle("/metadata", http.RedirectHandler("http://169.254.169.254/file", http.StatusFound))
	mux.HandleFunc("/file", func(_ http.ResponseWriter, r *http.Request) {
		if r.Referer() != "" || r.Header.Get("Accept-Encoding") != "" {
			t.Errorf("request headers: %v", r.Header)
		}
	})
	server := httptest.NewServer(mux)
	defer server.Close()
	client := NewClient(NewTransport(0))

	for target, refused := range map[string]bool{
		server.URL + "/moved?signature=secret": false,
		server.URL + "/loop":                   true,
		server.URL + "/metadata":               true,
	} {
		resp, err := client.Get(target)
		if err == nil {
			resp.Body.Close()
		}
		if (err != nil) != refused || IsPermanent(err) != refused {
			t.Errorf("GET %s: %v", target, err)
		}
	}
}

// With a proxy, the dialer sees only the proxy's address.
func TestMetadataAddressIsNotSentToProxy(t *testing.T) {
	req := &http.Request{URL: &url.URL{Scheme: "http", Host: "169.254.169.254"}}
	if _, err := NewTransport(0).Proxy(req); !IsPermanent(err) {
		t.Errorf("got %v, want a refusal", err)
	}
}

func TestIsPermanent(t *testing.T) {
	for err, want := range map[error]bool{
		&StatusError{403}: true, &StatusError{404}: true,
		&StatusError{408}: false, &StatusError{429}: false, &StatusError{503}: false, io.ErrUnexpectedEOF: false,
	} {
		if got := IsPermanent(err); got != want {
			t.Errorf("IsPermanent(%v) = %t, want %t", err, got, want)
		}
	}
}
