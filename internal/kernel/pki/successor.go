package pki

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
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
	chain := endorsements(current)
	if len(chain) == 0 {
		first, err := endorse(previous, previous, 0, now)
		if err != nil {
			return nil, "", err
		}
		chain = encodeCertificate(first.Raw)
	}
	generation := 0
	for block, rest := pem.Decode(chain); block != nil; block, rest = pem.Decode(rest) {
		earlier, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, "", fmt.Errorf("read the earlier TLS keys: %w", err)
		}
		if key.PublicKey.Equal(earlier.PublicKey) {
			return nil, "", ErrKeyReused
		}
		generation++
	}
	endorsement, err := endorse(key, previous, generation, now)
	if err != nil {
		return nil, "", err
	}
	keyPEM, err := encodeKey(key)
	if err != nil {
		return nil, "", err
	}
	return bytes.Join([][]byte{keyPEM, encodeCertificate(endorsement.Raw), chain}, nil), Fingerprint(endorsement), nil
}

// endorse returns a certificate in which previous names key as its successor. generation counts the
// earlier keys. The certificate does not expire, and is of no use to a client that verifies CAs.
func endorse(key, previous *ecdsa.PrivateKey, generation int, now time.Time) (*x509.Certificate, error) {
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

// endorsements returns the PEM certificates that follow a serving key.
func endorsements(key []byte) (chain []byte) {
	for block, rest := pem.Decode(key); block != nil; block, rest = pem.Decode(rest) {
		if block.Type == "CERTIFICATE" {
			chain = append(chain, encodeCertificate(block.Bytes)...)
		}
	}
	return chain
}
