package pki_test

import (
	"crypto/x509"
	"encoding/pem"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/pki"
)

func TestSignCSR(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	ca, err := pki.NewCA("region", time.Now())
	must(err)
	key, err := pki.NewKey()
	must(err)
	request, err := pki.NewCSR("requested", key)
	must(err)
	csr, err := pki.ParseCSR(request)
	must(err)
	signed, err := ca.Sign(csr.PublicKey, pki.Subject{Name: "chosen", Role: pki.Node, Hosts: []string{"192.0.2.1"}}, time.Now())
	must(err)
	c, err := pki.ParseCertificate(signed)
	must(err)
	_, err = c.Verify(x509.VerifyOptions{Roots: ca.Pool(), DNSName: "192.0.2.1"})
	must(err)
	if csr.Name != "requested" || c.Subject.CommonName != "chosen" || !pki.HasRole(c, pki.Node) || pki.Fingerprint(c) != csr.Fingerprint {
		t.Errorf("request %+v gave subject %s with key %s", csr, c.Subject, pki.Fingerprint(c))
	}

	forged, _ := pem.Decode(request)
	forged.Bytes[len(forged.Bytes)-1] ^= 1
	for _, bad := range [][]byte{nil, signed, pem.EncodeToMemory(forged)} {
		if _, err := pki.ParseCSR(bad); err == nil {
			t.Errorf("accepted %q", bad)
		}
	}
}
