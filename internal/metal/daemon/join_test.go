package daemon

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/metal/membership"
)

func TestJoinedHostRequiresGrants(t *testing.T) {
	cfg := Config{BaseDir: t.TempDir()}
	if m, err := cfg.applyMembership(); m != nil || err != nil || cfg.RequireMigrationGrant {
		t.Fatalf("before joining: %v, %v, %+v", m, err, cfg)
	}
	dir := membership.In(cfg.BaseDir)
	if err := errors.Join(os.Mkdir(string(dir), 0o700), os.WriteFile(filepath.Join(string(dir), "membership.json"), []byte("{}"), 0o600)); err != nil {
		t.Fatal(err)
	}
	if _, err := (&Config{BaseDir: cfg.BaseDir, TLSCA: "ca.crt"}).applyMembership(); !errors.Is(err, errTLSSettings) {
		t.Errorf("with --tls-ca: %v", err)
	}
	if _, err := cfg.applyMembership(); err != nil || !cfg.RequireMigrationGrant || cfg.TLSKey != dir.Files().Key {
		t.Errorf("after joining: %v, %+v", err, cfg)
	}
}

func TestRegistration(t *testing.T) {
	for _, c := range []struct{ listen, address, want string }{
		{":9000", "", "invalid IP"}, // detected later
		{"0.0.0.0:9000", "", "invalid IP"},
		{"192.0.2.1:9000", "", "192.0.2.1"},
		{"192.0.2.1:9000", "192.0.2.2", "192.0.2.2"},
		{":0", "", "error"},
		{":9000", "host-1", "error"},
	} {
		cfg := JoinConfig{Listen: c.listen, CoordinationListen: ":9001", MeshPort: 51820, Address: c.address}
		got := "error"
		if r, err := cfg.registration(); err == nil && r.APIPort == 9000 && r.CoordinationPort == 9001 {
			got = r.Address.String()
		}
		if got != c.want {
			t.Errorf("--listen %s --address %q: got %s, want %s", c.listen, c.address, got, c.want)
		}
	}
}
