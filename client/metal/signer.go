package metal

import (
	"cmp"
	"crypto/ed25519"
	"crypto/rand"
	"encoding/base64"
	"time"

	"github.com/golang-jwt/jwt/v5"

	metalv1 "freehold.dev/freehold/api/metal"
)

// Signer issues console tokens and migration grants. A host accepts them once [Client.Sync] has
// given it the signer's [Signer.TrustedKey].
type Signer struct {
	KeyID string
	Key   ed25519.PrivateKey
	// TTL is the lifetime of a token. The default and maximum is [metalv1.MaxTokenTTL].
	TTL time.Duration
	// Now is the clock (default time.Now).
	Now func() time.Time
}

// TrustedKey returns the public key that verifies the signer's tokens.
func (s Signer) TrustedKey() metalv1.TrustedKey {
	x := base64.RawURLEncoding.EncodeToString(s.Key.Public().(ed25519.PublicKey))
	return metalv1.TrustedKey{ID: s.KeyID, Type: "OKP", Curve: "Ed25519", X: x}
}

// ConsoleToken returns a token that lets user open one console of a VM in a [metalv1.ConsoleMode].
func (s Signer) ConsoleToken(vm, mode, user string) (string, error) {
	return s.sign(jwt.MapClaims{"vm": vm, "mode": mode, "sub": user})
}

// MigrationGrant returns a grant for one migration of a VM. destination is the common name of the
// destination host's certificate.
func (s Signer) MigrationGrant(migration, vm, destination string) (string, error) {
	return s.sign(jwt.MapClaims{"vm": vm, "migration": migration, "sub": destination})
}

func (s Signer) sign(claims jwt.MapClaims) (string, error) {
	now := time.Now()
	if s.Now != nil {
		now = s.Now()
	}
	claims["jti"] = rand.Text()
	claims["iat"] = now.Unix()
	claims["exp"] = now.Add(cmp.Or(s.TTL, metalv1.MaxTokenTTL)).Unix()
	t := jwt.NewWithClaims(jwt.SigningMethodEdDSA, claims)
	t.Header["kid"] = s.KeyID
	return t.SignedString(s.Key)
}
