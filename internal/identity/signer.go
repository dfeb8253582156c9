package identity

import (
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/hex"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/golang-jwt/jwt/v5"

	identityv1 "freehold.dev/freehold/api/identity"
)

const issuer = "freehold"

// claims are the JWT claims. Subject is the username, and ID is the credential's random ID.
type claims struct {
	jwt.RegisteredClaims
	// UserUID distinguishes the user from a deleted user with the same name.
	UserUID string         `json:"uid"`
	Kind    CredentialKind `json:"kind"`
	// Record is the stored name of the session or API token.
	Record string `json:"rec"`
}

// signer signs and verifies JWTs. It accepts only HS256.
type signer struct {
	key    []byte
	now    func() time.Time
	parser *jwt.Parser
}

func newSigner(key []byte, now func() time.Time) *signer {
	return &signer{key: key, now: now, parser: jwt.NewParser(
		jwt.WithValidMethods([]string{jwt.SigningMethodHS256.Alg()}), jwt.WithIssuer(issuer),
		jwt.WithExpirationRequired(), jwt.WithStrictDecoding(), jwt.WithTimeFunc(now),
	)}
}

// newID returns a random credential ID and the hash to store.
func newID() (id, hash string) {
	id = rand.Text() + rand.Text()
	return id, hashID(id)
}

func hashID(id string) string {
	sum := sha256.Sum256([]byte(id))
	return hex.EncodeToString(sum[:])
}

func sameHash(a, b string) bool { return subtle.ConstantTimeCompare([]byte(a), []byte(b)) == 1 }

// sign returns the JWT for a session or API token. record is its name in the store.
func (s *signer) sign(kind CredentialKind, record, id string, spec identityv1.APITokenSpec) (string, error) {
	user, _, _ := strings.Cut(record, "/")
	c := claims{UserUID: spec.UserUID, Kind: kind, Record: record,
		Issuer: issuer, Subject: user, ID: id, IssuedAt: jwt.NewNumericDate(s.now()), ExpiresAt: jwt.NewNumericDate(expiry(spec))}
	return jwt.NewWithClaims(jwt.SigningMethodHS256, c).SignedString(s.key)
}

// verify checks a token's signature and expiry and returns its claims.
func (s *signer) verify(text string) (*claims, error) {
	var c claims
	_, err := s.parser.ParseWithClaims(text, &c, func(*jwt.Token) (any, error) { return s.key, nil })
	switch {
	case errors.Is(err, jwt.ErrTokenExpired):
		return nil, fmt.Errorf("%w: credential expired", ErrUnauthenticated)
	case err != nil:
		return nil, fmt.Errorf("%w: invalid credential", ErrUnauthenticated)
	case c.Subject == "" || c.ID == "" || c.Record == "":
		return nil, fmt.Errorf("%w: credential has missing claims", ErrUnauthenticated)
	case strings.Contains(c.ID, " "): // see hashLoginCode
		return nil, fmt.Errorf("%w: invalid credential", ErrUnauthenticated)
	}
	return &c, nil
}
