package membership

import (
	"crypto/tls"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/pki"
)

func TestRotatedServerKeyReplacesThePin(t *testing.T) {
	keys := t.TempDir()
	start := func() (*httptest.Server, string) {
		certificate, err := pki.SelfSignedServingCert(keys, nil, slog.Default(), time.Now)
		check(t, err)
		pair, err := certificate.Config().GetCertificate(nil)
		check(t, err)
		s := httptest.NewUnstartedServer(http.HandlerFunc(http.NotFound))
		s.Config.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelError)
		s.TLS = &tls.Config{Certificates: []tls.Certificate{*pair}}
		s.StartTLS()
		t.Cleanup(s.Close)
		return s, certificate.Fingerprint()
	}
	leaked, oldFingerprint := start()
	key, err := pki.ServingKey(keys)
	check(t, err)
	key, _, err = pki.RotateServingKey(key, nil, time.Now())
	check(t, err)
	check(t, pki.SetServingKey(keys, key))
	current, newFingerprint := start()

	d, m := Dir(t.TempDir()), &Membership{Name: "h1", Fingerprint: oldFingerprint}
	m.Registration.ServerURL = current.URL
	check(t, d.saveRecord(m))
	downloads := &http.Client{Transport: &http.Transport{TLSClientConfig: d.ServerTLS(d.connectPinned()), DisableKeepAlives: true}}
	trusts := func(s *httptest.Server) bool {
		resp, err := downloads.Get(s.URL)
		return err == nil && resp.Body.Close() == nil
	}
	if !trusts(leaked) {
		t.Fatal("the pinned key is not trusted")
	}

	_, err = d.ensureKey()
	check(t, err)
	wantError(t, d.renew(t.Context()), "request a certificate") // the handshake is enough
	if m, err := d.Load(); err != nil || m.Fingerprint != newFingerprint {
		t.Errorf("the membership is %+v, %v", m, err)
	}
	if trusts(leaked) || !trusts(current) {
		t.Error("downloads do not trust only the new key")
	}
}
