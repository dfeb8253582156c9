package membership

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/pki"
)

const endorsementsFile = "endorsements.crt"

// errRetiredCA means that the server wants the host to return to a CA that has been replaced.
var errRetiredCA = errors.New("the server uses a regional CA that has been replaced, so it was probably restored from an old backup; " +
	`run "freehold rotate region-ca --skip-offline --wait", and then "metald join --force" on this host with a new token`)

// trust is a set of CAs, and the endorsements that lead to them from all earlier CAs of the region.
type trust struct{ cas, endorsements pki.Bundle }

// loadTrust returns what the host trusts, which is nothing before it has joined.
func (d Dir) loadTrust() (trust, error) {
	cas, err := readBundle(d.Files().CA)
	if err != nil {
		return trust{}, fmt.Errorf("read the regional CA: %w", err)
	}
	endorsements, err := readBundle(d.path(endorsementsFile))
	if err != nil {
		return trust{}, fmt.Errorf("read the endorsements of the regional CA: %w", err)
	}
	return trust{cas, endorsements}, nil
}

func readBundle(path string) (pki.Bundle, error) {
	data, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	b, err := pki.ParseBundle(data)
	if err != nil {
		return nil, fmt.Errorf("%s: %w; delete it and run \"metald join\" again", path, err)
	}
	return b, nil
}

// parseIssued returns the CAs in a response of the server. It fails unless one of them has signed the
// certificate, and that is for key.
func parseIssued(issued atlasv1.Certificates, key []byte) (trust, error) {
	pair, err := tls.X509KeyPair([]byte(issued.Certificate), key)
	if err != nil {
		return trust{}, fmt.Errorf("the server returned an invalid certificate: %w", err)
	}
	cas, caErr := pki.ParseBundle([]byte(issued.CA))
	endorsements, endorsementErr := pki.ParseBundle([]byte(issued.Endorsements))
	if err := errors.Join(caErr, endorsementErr); err != nil {
		return trust{}, fmt.Errorf("the server returned an invalid CA: %w", err)
	}
	if cas.IssuerOf(pair.Leaf) == nil {
		return trust{}, errors.New("the server returned a certificate that is not signed by the regional CA")
	}
	return trust{cas, endorsements}, nil
}

// leadsTo reports whether the host may replace t with offered on the server's word. Only the newest CA in t
// can introduce another, and the host never goes back from it. Whoever has an older CA and can pose as
// the server, as the holder of a leaked backup can, therefore gains nothing.
func (t trust) leadsTo(offered trust) bool {
	if len(t.cas) == 0 {
		return false
	}
	lineage := offered.endorsements.Lineage(t.cas[len(t.cas)-1])
	for _, ca := range offered.cas {
		if !t.cas.Has(ca) && !lineage.Has(ca) {
			return false
		}
	}
	return lineage.Has(offered.cas[len(offered.cas)-1])
}

// retirement returns the endorsement which proves that offered would take the host back to a CA that has
// been replaced, or nil. The outgoing CA of a rotation does not count while the host still trusts it.
func (t trust) retirement(offered trust) *x509.Certificate {
	for i, ca := range slices.Backward(offered.cas) {
		outgoing := i < len(offered.cas)-1 && t.cas.Has(ca)
		if successor := t.endorsements.SuccessorOf(ca); successor != nil && !outgoing {
			return successor
		}
	}
	return nil
}

// checkClock fails if a CA that is new to the host is not valid yet. The host would otherwise report that it
// trusts that CA, and then refuse the server.
func (t trust) checkClock(offered trust) error {
	for _, ca := range offered.cas {
		if !t.cas.Has(ca) && time.Now().Before(ca.NotBefore) {
			return fmt.Errorf("the new regional CA is not valid before %s; check the clocks of the host and the server", ca.NotBefore.Format(time.RFC3339))
		}
	}
	return nil
}

// saveCredentials stores t and the host's PEM certificate. If it is interrupted, the next renewal completes it.
func (d Dir) saveCredentials(t trust, certificate string) error {
	if err := update(d.Files().CA, t.cas.PEM()); err != nil {
		return fmt.Errorf("save the regional CA: %w", err)
	}
	if err := update(d.path(endorsementsFile), t.endorsements.PEM()); err != nil {
		return fmt.Errorf("save the endorsements of the regional CA: %w", err)
	}
	if err := update(d.Files().Certificate, []byte(certificate)); err != nil {
		return fmt.Errorf("save the host certificate: %w", err)
	}
	return nil
}

// update writes a file unless it already has data. A missing file counts as empty.
func update(path string, data []byte) error {
	if old, _ := os.ReadFile(path); bytes.Equal(old, data) {
		return nil
	}
	return atomicfile.Write(path, data, 0o600)
}
