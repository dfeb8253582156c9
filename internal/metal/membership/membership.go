// Package membership joins a host to a region and keeps its certificate current.
package membership

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/kernel/pki"
)

// requestTimeout limits a request to the server.
const requestTimeout = 30 * time.Second

// Dir is the directory that holds a host's membership and credentials.
type Dir string

// In returns the Dir of a host's base directory.
func In(baseDir string) Dir { return Dir(filepath.Join(baseDir, "region")) }

func (d Dir) path(name string) string { return filepath.Join(string(d), name) }

// Files returns the paths of the host's credentials.
func (d Dir) Files() pki.Files {
	return pki.Files{Certificate: d.path("node.crt"), Key: d.path("node.key"), CA: d.path("ca.crt")}
}

// RecordPath returns the path of the stored [Membership].
func (d Dir) RecordPath() string { return d.path("membership.json") }

const serverCAFile = "server-ca.crt"

// Membership records how a host joined. It is written after the credentials, so its presence means that
// they are complete.
type Membership struct {
	Name         string               `json:"name"`
	Registration atlasv1.Registration `json:"registration"`
	// Fingerprint, if set, pins the server's key.
	Fingerprint string `json:"fingerprint,omitempty"`
	// CustomCA is set if the server is verified by the CAs that were given when joining.
	CustomCA bool `json:"customCA,omitempty"`
}

// Load returns the membership, or nil if the host has not joined.
func (d Dir) Load() (m *Membership, err error) {
	data, err := os.ReadFile(d.RecordPath())
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("load membership: %w", err)
	}
	if err := json.Unmarshal(data, &m); err != nil {
		return nil, fmt.Errorf(`read %s: %w; delete it and run "metald join" again`, d.RecordPath(), err)
	}
	return m, nil
}

// Connect returns a client for the server that m was joined to.
func (d Dir) Connect(m *Membership) (*metal.Region, error) { return d.connect(m, nil) }

func (d Dir) connect(m *Membership, onKeyRotation func(fingerprint string)) (*metal.Region, error) {
	var caFile string
	if m.CustomCA {
		caFile = d.path(serverCAFile)
	}
	return metal.NewRegion(m.Registration.ServerURL, caFile, m.Fingerprint, onKeyRotation)
}
