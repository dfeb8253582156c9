// Package token verifies the JWTs that Atlas signs: single-use console tokens for one VM, mode and
// user, and migration grants.
package token

import (
	"crypto/ed25519"
	"encoding/base64"
	"errors"
	"fmt"
	"regexp"

	metalv1 "freehold.dev/freehold/api/metal"
)

var (
	// ErrUnauthorized means that a token is malformed, untrusted, expired or already used.
	ErrUnauthorized = errors.New("invalid console token")
	// ErrForbidden means that a valid token is for another VM or mode.
	ErrForbidden = errors.New("console token was issued for a different VM or mode")
	// ErrInvalidKeys means that a key set has a malformed key or a duplicate ID.
	ErrInvalidKeys = errors.New("invalid trusted keys")
	// ErrKeyConflict means that a key ID is already in use for a different key.
	ErrKeyConflict = errors.New("key ID already in use for a different key")
)

// Grant is the access that a token authorizes.
type Grant struct {
	VM   string
	Mode metalv1.ConsoleMode
	User string
}

// Key is a public key that verifies tokens.
type Key struct {
	ID     string
	Public ed25519.PublicKey
}

var keyIDPattern = regexp.MustCompile(`^[A-Za-z0-9._-]{1,128}$`)

// ParseKey parses the members of an Ed25519 JSON Web Key. Errors wrap [ErrInvalidKeys].
func ParseKey(id, kty, crv, x string) (Key, error) {
	if !keyIDPattern.MatchString(id) {
		return Key{}, fmt.Errorf("%w: kid must be 1 to 128 characters of A-Za-z0-9._-", ErrInvalidKeys)
	}
	if kty != "OKP" || crv != "Ed25519" {
		return Key{}, fmt.Errorf("%w: key %s must have kty OKP and crv Ed25519", ErrInvalidKeys, id)
	}
	public, err := base64.RawURLEncoding.Strict().DecodeString(x)
	if err != nil || len(public) != ed25519.PublicKeySize {
		return Key{}, fmt.Errorf("%w: x of key %s must be 32 bytes in base64url without padding", ErrInvalidKeys, id)
	}
	return Key{ID: id, Public: public}, nil
}
