package talos_test

import (
	stdx509 "crypto/x509"
	"testing"
	"time"

	"github.com/siderolabs/crypto/x509"
	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/config/generate/secrets"

	"freehold.dev/freehold/internal/cloud/talos"
)

// etcd members reboot one at a time, so those with the old and the renewed certificate must accept each other.
func TestRenewedEtcdCAIsInterchangeable(t *testing.T) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	bundle, err := secrets.NewBundle(secrets.NewFixedClock(time.Now().AddDate(-9, 0, 0)), config.TalosVersion1_6)
	check(err)
	old, err := talos.FromBundle(bundle)
	check(err)
	next, err := old.RotatedAtBoot()
	check(err)
	before, after := bundle.Certs.Etcd, next.Bundle().Certs.Etcd
	renewed, err := after.GetCert()
	check(err)
	if renewed.NotAfter.Before(time.Now().AddDate(9, 0, 0)) {
		t.Errorf("the renewed CA expires on %s", renewed.NotAfter)
	}
	for _, pair := range [][2]*x509.PEMEncodedCertificateAndKey{{before, after}, {after, before}} {
		issuer, err := x509.NewCertificateAuthorityFromCertificateAndKey(pair[0])
		check(err)
		peer, err := x509.NewKeyPair(issuer, x509.CommonName("peer"), x509.NotAfter(time.Now().Add(time.Hour)))
		check(err)
		roots := stdx509.NewCertPool()
		roots.AppendCertsFromPEM(pair[1].Crt)
		_, err = peer.Leaf.Verify(stdx509.VerifyOptions{Roots: roots, KeyUsages: []stdx509.ExtKeyUsage{stdx509.ExtKeyUsageAny}})
		check(err)
	}
}
