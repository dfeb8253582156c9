package daemon

import (
	"crypto/sha256"
	"errors"
	"path/filepath"
	"strings"
	"time"

	"freehold.dev/freehold/internal/kernel/pki"
)

// PKIDir returns the directory of the certificates that PrepareDev creates.
func (cfg *Config) PKIDir() string { return filepath.Join(cfg.BaseDir, "pki") }

// PrepareDev configures a development host in the Data directory and creates its certificates.
func (cfg *Config) PrepareDev() error {
	if cfg.Data == "" {
		return errors.New("--data is required")
	}
	cfg.BaseDir, cfg.AtlasName = cfg.Data, "atlas"
	if cfg.NamePrefix == "" {
		cfg.NamePrefix = derivePrefix(cfg.Data)
	}
	// Validate first, so that a bad invocation creates no files.
	if err := cfg.validate(); err != nil {
		return err
	}
	if err := requireRoot(); err != nil {
		return err
	}
	if err := cfg.ensureBaseDir(); err != nil {
		return err
	}
	cfg.TLSCert, cfg.TLSKey, cfg.TLSCA = filepath.Join(cfg.PKIDir(), "node.crt"), filepath.Join(cfg.PKIDir(), "node.key"), filepath.Join(cfg.PKIDir(), "ca.crt")
	return pki.EnsureDir(cfg.PKIDir(), time.Now(), map[string]pki.Subject{
		"atlas": {Name: cfg.AtlasName, Role: pki.Atlas},
		"node":  {Name: "dev", Role: pki.Node, Hosts: []string{"127.0.0.1", "::1", "localhost"}},
	})
}

// derivePrefix gives each development host its own device name prefix.
func derivePrefix(dir string) string {
	sum := sha256.Sum256([]byte(dir))
	var b strings.Builder
	for _, c := range sum[:5] {
		b.WriteByte('a' + c%26)
	}
	return b.String()
}
