package talos_test

import (
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/talos"
)

func TestRedactor(t *testing.T) {
	s := newSecrets(t)
	text, err := talos.Generate(input(cloudv1.RoleControlPlane), s)
	if err != nil {
		t.Fatal(err)
	}
	m := s.MachineSecrets()
	message := "no: token " + m.TrustdInfo.Token + " with " + m.Cluster.Secret + " and " + string(m.Certs.OS.Key) + " at /dev/sda, not " + "extra-secret"
	got := talos.NewRedactor(text, "extra-secret").Redact(message)
	for _, secret := range []string{m.TrustdInfo.Token, m.Cluster.Secret, string(m.Certs.OS.Key), "extra-secret"} {
		if strings.Contains(got, secret) {
			t.Errorf("%q is still in %q", secret, got)
		}
	}
	if !strings.Contains(got, "at /dev/sda, not") {
		t.Errorf("too much was redacted: %q", got)
	}
	if got := talos.NewRedactor([]byte("machine: [")).Redact(message); strings.Contains(got, m.Cluster.Secret) {
		t.Errorf("secret leaked with an unparsable configuration: %q", got)
	}
}

func TestPatch(t *testing.T) {
	text, err := talos.Patch([]byte("machine: {} # mine\n"), nil)
	if err != nil || string(text) != "machine: {} # mine\n" {
		t.Errorf("%q, %v", text, err)
	}
	text, err = talos.Patch([]byte("machine:\n  type: worker\n"), []string{"machine:\n  install:\n    disk: /dev/vda\n"})
	if err != nil || !strings.Contains(string(text), "/dev/vda") || !strings.Contains(string(text), "type: worker") {
		t.Errorf("%q, %v", text, err)
	}
}
