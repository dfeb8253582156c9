//go:build integration

package talos_test

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	talosprovider "freehold.dev/freehold/internal/tfprovider/talos"
)

// Teardown resets machines with the certificate in the state, so it must not expire.
func TestClientCertificateRenewal(t *testing.T) {
	var passed atomic.Int64
	w := attachedTo(t, talosprovider.NewAt("test", func() time.Time { return time.Now().Add(time.Duration(passed.Load())) }))
	w.apply(required + `resource "talos_machine_secrets" "this" {}`)
	secrets, first := string(w.attribute("talos_machine_secrets", "machine_secrets")), string(w.attribute("talos_machine_secrets", "client_configuration"))
	const day = int64(24 * time.Hour)
	passed.Store(330 * day)
	w.wantNoChanges()
	passed.Store(340 * day)
	if diff := cmp.Diff(map[string]string{"talos_machine_secrets.this": "update"}, w.changes()); diff != "" {
		t.Error(diff)
	}
	w.run("apply", "-auto-approve", "-no-color", "-input=false")
	if now := string(w.attribute("talos_machine_secrets", "client_configuration")); now == first {
		t.Error("the certificate was not renewed")
	}
	if now := string(w.attribute("talos_machine_secrets", "machine_secrets")); now != secrets {
		t.Error("the cluster secrets changed")
	}
	w.wantNoChanges()
}
