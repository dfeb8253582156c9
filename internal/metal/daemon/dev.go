package daemon

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"strings"
	"time"

	"freehold.dev/freehold/internal/kernel/pki"
)

// PKIDir returns the directory of the certificates that PrepareDev creates.
func (cfg *Config) PKIDir() string { return cmp.Or(cfg.PKI, filepath.Join(cfg.BaseDir, "pki")) }

// PrepareDev configures a development host in the Data directory and creates its certificates.
func (cfg *Config) PrepareDev() error {
	if cfg.Data == "" {
		return errors.New("--data is required")
	}
	cfg.BaseDir = cfg.Data
	cfg.AtlasName = "atlas"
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
	if err := baseDirFormat.Check(cfg.BaseDir); err != nil {
		return err
	}
	if err := cfg.ensureBaseDir(); err != nil {
		return err
	}
	hosts := []string{"127.0.0.1", "::1", "localhost"}
	subjects := map[string]pki.Subject{
		"atlas": {Name: cfg.AtlasName, Role: pki.Atlas},
		"node":  {Name: "dev", Role: pki.Node, Hosts: hosts},
	}
	name := "node"
	if cfg.PKI != "" {
		// Each host needs a name of its own, and a certificate for the addresses that others use.
		addresses, err := net.InterfaceAddrs()
		if err != nil {
			return fmt.Errorf("list the host's addresses: %w", err)
		}
		for _, a := range addresses {
			hosts = append(hosts, a.(*net.IPNet).IP.String())
		}
		for _, address := range []string{cfg.Listen, cfg.CoordinationListen} {
			if host, _, _ := net.SplitHostPort(address); host != "" {
				hosts = append(hosts, host)
			}
		}
		name = "dev-" + cfg.NamePrefix
		subjects[name] = pki.Subject{Name: name, Role: pki.Node, Hosts: hosts}
	}
	dir := cfg.PKIDir()
	cfg.TLSCert = filepath.Join(dir, name+".crt")
	cfg.TLSKey = filepath.Join(dir, name+".key")
	cfg.TLSCA = filepath.Join(dir, "ca.crt")
	if err := pki.EnsureDir(dir, time.Now(), subjects); err != nil {
		return fmt.Errorf("create development certificates: %w", err)
	}
	return nil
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
