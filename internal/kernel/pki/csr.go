package pki

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
)

// NewKey generates a PEM private key.
func NewKey() ([]byte, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, fmt.Errorf("generate key: %w", err)
	}
	return encodeKey(key)
}

// NewCSR returns a PEM certificate request with the common name name, signed by a PEM private key.
func NewCSR(name string, key []byte) ([]byte, error) {
	private, err := parseKey(key)
	if err != nil {
		return nil, fmt.Errorf("parse key: %w", err)
	}
	der, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{Subject: pkix.Name{CommonName: name}}, private)
	if err != nil {
		return nil, fmt.Errorf("create certificate request: %w", err)
	}
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE REQUEST", Bytes: der}), nil
}

// CSR is a certificate request whose signature has been verified.
type CSR struct {
	// Name is the requested common name.
	Name      string
	PublicKey *ecdsa.PublicKey
	// Fingerprint is the [Fingerprint] of every certificate for PublicKey.
	Fingerprint string
}

// ParseCSR parses a PEM certificate request and verifies that it is signed by its ECDSA P-256 key.
func ParseCSR(data []byte) (*CSR, error) {
	block, _ := pem.Decode(data)
	if block == nil || block.Type != "CERTIFICATE REQUEST" {
		return nil, errors.New("no PEM certificate request found")
	}
	request, err := x509.ParseCertificateRequest(block.Bytes)
	if err != nil {
		return nil, err
	}
	key, ok := request.PublicKey.(*ecdsa.PublicKey)
	if !ok || key.Curve != elliptic.P256() {
		return nil, errors.New("the key must be ECDSA P-256")
	}
	if err := request.CheckSignature(); err != nil {
		return nil, err
	}
	return &CSR{Name: request.Subject.CommonName, PublicKey: key, Fingerprint: fingerprint(request.RawSubjectPublicKeyInfo)}, nil
}
