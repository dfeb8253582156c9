package pki

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"freehold.dev/freehold/api/meta"
)

// ErrKeyReused means that the new key of a rotation is the current one or an earlier one.
var ErrKeyReused = errors.New("the server has already used this TLS key")

// RotateServingKey returns the successor of current, which is in the format of [ServingKey], and its
// [Fingerprint]. The new key is the PEM key next or, if that is empty, a random one.
//
// The key is followed by one certificate for each key that the server has had, newest first and each
// signed by its predecessor. The server presents them after its own certificate, so that a client that
// has pinned any earlier key can verify the current one, however long it was offline.
func RotateServingKey(current, next []byte, now time.Time) (rotated []byte, keyFingerprint string, _ error) {
	previous, err := parseKey(current)
	if err != nil {
		return nil, "", fmt.Errorf("read the current TLS key: %w", err)
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if len(next) > 0 {
		key, err = parseKey(next)
	}
	if err != nil {
		return nil, "", fmt.Errorf("read the new TLS key: %w", err)
	}
	chain, err := ParseBundle(current)
	if err != nil {
		return nil, "", fmt.Errorf("read the earlier TLS keys: %w", err)
	}
	if len(chain) == 0 {
		first, err := endorseServingKey(previous, previous, 0, now)
		if err != nil {
			return nil, "", err
		}
		chain = Bundle{first}
	}
	endorsement, err := endorseServingKey(key, previous, len(chain), now)
	if err != nil {
		return nil, "", err
	}
	if key.Equal(previous) {
		return nil, "", fmt.Errorf("%w: it is the current one, so nothing was changed", ErrKeyReused)
	}
	if chain.Has(endorsement) {
		return nil, "", ErrKeyReused
	}
	// The key of a later backup already descends from current, through keys that clients may have pinned.
	if later, _ := ParseBundle(next); later.Has(chain[0]) {
		return next, Fingerprint(endorsement), nil
	}
	keyPEM, err := encodeKey(key)
	if err != nil {
		return nil, "", err
	}
	return slices.Concat(keyPEM, encodeCertificate(endorsement.Raw), chain.PEM()), Fingerprint(endorsement), nil
}

// endorseServingKey returns a certificate in which previous names key as its successor. generation counts
// the earlier keys. The certificate does not expire, and is of no use to a client that verifies CAs.
func endorseServingKey(key, previous *ecdsa.PrivateKey, generation int, now time.Time) (*x509.Certificate, error) {
	name := func(generation int) pkix.Name {
		return pkix.Name{CommonName: meta.KeyEndorsementName, SerialNumber: strconv.Itoa(generation)}
	}
	noExpiry := time.Date(9999, time.December, 31, 23, 59, 59, 0, time.UTC) // RFC 5280, section 4.1.2.5
	template := &x509.Certificate{Subject: name(generation), NotBefore: now.Add(-clockSkew), NotAfter: noExpiry, BasicConstraintsValid: true}
	issuer := &x509.Certificate{Subject: name(max(generation-1, 0))}
	der, err := x509.CreateCertificate(rand.Reader, template, issuer, key.Public(), previous)
	if err != nil {
		return nil, fmt.Errorf("sign the new TLS key: %w", err)
	}
	return x509.ParseCertificate(der)
}
