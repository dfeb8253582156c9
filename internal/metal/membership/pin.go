package membership

import (
	"crypto/tls"

	"freehold.dev/freehold/client/metal"
)

// connectPinned returns a client with the stored fingerprint, or nil if none can be read.
func (d Dir) connectPinned() *metal.Region {
	m, _ := d.Load()
	if m == nil || m.Fingerprint == "" {
		return nil
	}
	region, _ := d.Connect(m)
	return region
}

// ServerTLS returns the TLS configuration of region for long-term use. If it pins a key, each handshake
// checks the fingerprint that is stored at that time.
func (d Dir) ServerTLS(region *metal.Region) *tls.Config {
	config := region.TLS.Clone()
	if initial := config.VerifyConnection; initial != nil {
		config.VerifyConnection = func(s tls.ConnectionState) error {
			if current := d.connectPinned(); current != nil {
				return current.TLS.VerifyConnection(s)
			}
			return initial(s)
		}
	}
	return config
}

// repin replaces the stored fingerprint, unless the host has joined again or already moved on.
func (d Dir) repin(from, to string) error {
	m, err := d.Load()
	if m == nil || m.Fingerprint != from {
		return err
	}
	m.Fingerprint = to
	return d.saveRecord(m)
}
