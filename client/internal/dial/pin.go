package dial

import (
	"bytes"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"sync"

	"freehold.dev/freehold/api/meta"
)

// pin trusts one key of a server, and moves to a successor that this key has endorsed.
type pin struct {
	// onRotation may be nil.
	onRotation func(fingerprint string)

	mu     sync.Mutex
	digest []byte
}

// verify implements [tls.Config.VerifyConnection].
func (p *pin) verify(s tls.ConnectionState) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	leaf := s.PeerCertificates[0]
	certificateHash := sha256.Sum256(leaf.Raw)
	if bytes.Equal(keyDigest(leaf), p.digest) || bytes.Equal(certificateHash[:], p.digest) {
		return nil
	}
	if !isEndorsed(leaf, s.PeerCertificates[1:], p.digest) {
		return &FingerprintError{Want: hex.EncodeToString(p.digest), Got: hex.EncodeToString(keyDigest(leaf))}
	}
	p.digest = keyDigest(leaf)
	if p.onRotation != nil {
		p.onRotation("sha256:" + hex.EncodeToString(p.digest))
	}
	return nil
}

// isEndorsed reports whether chain leads from the key of leaf back to the pinned key. The first
// certificate must be for the key of leaf, and each must be signed by the key of the next.
func isEndorsed(leaf *x509.Certificate, chain []*x509.Certificate, pinned []byte) bool {
	if len(chain) == 0 || !bytes.Equal(keyDigest(chain[0]), keyDigest(leaf)) {
		return false
	}
	for i, signer := range chain[1:] {
		c := chain[i]
		// Without the name, any certificate that a pinned CA has issued would count.
		if c.Subject.CommonName != meta.KeyEndorsementName || signer.CheckSignature(c.SignatureAlgorithm, c.RawTBSCertificate, c.Signature) != nil {
			return false
		}
		if bytes.Equal(keyDigest(signer), pinned) {
			return true
		}
	}
	return false
}

func keyDigest(c *x509.Certificate) []byte {
	sum := sha256.Sum256(c.RawSubjectPublicKeyInfo)
	return sum[:]
}
