package pki

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"freehold.dev/freehold/internal/kernel/atomicfile"
)

// EnsureDir maintains a CA (ca.crt, ca.key) and a key pair for each subject (NAME.crt, NAME.key) in
// a directory. It renews certificates with less than a third of their validity left, or that
// lack one of the subject's hosts. Several processes may share the directory.
func EnsureDir(path string, now time.Time, subjects map[string]Subject) error {
	if err := os.MkdirAll(path, 0o700); err != nil {
		return fmt.Errorf("create certificate directory: %w", err)
	}
	dir, err := os.Open(path)
	if err != nil {
		return fmt.Errorf("open certificate directory: %w", err)
	}
	defer dir.Close()
	if err := syscall.Flock(int(dir.Fd()), syscall.LOCK_EX); err != nil {
		return fmt.Errorf("lock certificate directory: %w", err)
	}
	ca, err := ensureCA(path, now)
	if err != nil {
		return err
	}
	for name, subject := range subjects {
		if isCurrent(path, name, subject.Hosts, ca, now) {
			continue
		}
		pair, err := ca.Issue(subject, now)
		if err != nil {
			return err
		}
		if err := writePair(path, name, pair); err != nil {
			return fmt.Errorf("save certificate %s: %w", name, err)
		}
	}
	return nil
}

func ensureCA(path string, now time.Time) (*CA, error) {
	pair, err := readPair(path, "ca")
	if err == nil {
		return LoadCA(pair)
	}
	if !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("read CA: %w", err)
	}
	ca, err := NewCA("freehold "+filepath.Base(filepath.Dir(path)), now)
	if err != nil {
		return nil, err
	}
	if pair, err = ca.PEM(); err != nil {
		return nil, err
	}
	return ca, writePair(path, "ca", pair)
}

// isCurrent reports whether the pair exists, is signed by a, covers hosts and is not due for renewal.
func isCurrent(path, name string, hosts []string, a *CA, now time.Time) bool {
	pair, err := readPair(path, name)
	if err != nil {
		return false
	}
	c, err := ParseCertificate(pair.Certificate)
	if err != nil {
		return false
	}
	signedByCA := c.CheckSignatureFrom(a.certificate) == nil
	return signedByCA && coversHosts(c, hosts) && c.NotAfter.Sub(now) > CertificateValidity/3
}

func readPair(path, name string) (Pair, error) {
	certificate, err := os.ReadFile(filepath.Join(path, name+".crt"))
	if err != nil {
		return Pair{}, err
	}
	key, err := os.ReadFile(filepath.Join(path, name+".key"))
	return Pair{certificate, key}, err
}

// writePair writes the key first, so that a new certificate never exists without it.
func writePair(path, name string, p Pair) error {
	if err := atomicfile.Write(filepath.Join(path, name+".key"), p.Key, 0o600); err != nil {
		return err
	}
	return atomicfile.Write(filepath.Join(path, name+".crt"), p.Certificate, 0o644)
}
