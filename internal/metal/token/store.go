package token

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"time"

	"github.com/golang-jwt/jwt/v5"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// keysBlob holds the trusted keys. usedTable has a row for each redeemed, unexpired token.
	keysBlob  = "metal/trusted-keys"
	usedTable = "metal-console-tokens"
	// clockSkew is how far ahead the issuer's clock may be.
	clockSkew     = 30 * time.Second
	maxTokenBytes = 4096
)

// Store redeems tokens. Trusted keys and redeemed token IDs are persisted across restarts.
type Store struct {
	Store store.Store
	// Now is the clock (default time.Now).
	Now func() time.Time
}

// claims are the claims of a token. The subject is a console's user or a migration's destination.
type claims struct {
	jwt.RegisteredClaims
	VM   string              `json:"vm"`
	Mode metalv1.ConsoleMode `json:"mode,omitempty"`
	// Migration is the migration ID of a grant.
	Migration string `json:"migration,omitempty"`
}

// Replace replaces the set of trusted keys. It returns [ErrInvalidKeys] for a duplicate ID and
// [ErrKeyConflict] if an ID is already trusted with a different key.
func Replace(tx store.Tx, keys []Key) error {
	set := map[string]ed25519.PublicKey{}
	for _, k := range keys {
		if _, ok := set[k.ID]; ok {
			return fmt.Errorf("%w: duplicate key ID %s", ErrInvalidKeys, k.ID)
		}
		set[k.ID] = k.Public
	}
	known, err := trustedKeys(tx)
	if err != nil {
		return err
	}
	for id, public := range set {
		if old, ok := known[id]; ok && !old.Equal(public) {
			return fmt.Errorf("%w: %s", ErrKeyConflict, id)
		}
	}
	if maps.EqualFunc(known, set, func(a, b ed25519.PublicKey) bool { return a.Equal(b) }) {
		return nil
	}
	data, err := json.Marshal(set)
	if err != nil {
		return fmt.Errorf("encode trusted keys: %w", err)
	}
	return tx.PutBlob(keysBlob, data)
}

func trustedKeys(r store.Reader) (map[string]ed25519.PublicKey, error) {
	keys := map[string]ed25519.PublicKey{}
	data, err := r.Blob(keysBlob)
	if errors.Is(err, store.ErrNotFound) {
		return keys, nil
	}
	if err != nil {
		return nil, fmt.Errorf("load trusted keys: %w", err)
	}
	if err := json.Unmarshal(data, &keys); err != nil {
		return nil, fmt.Errorf("decode trusted keys: %w", err)
	}
	return keys, nil
}

// Redeem verifies a token and marks it used. It returns [ErrUnauthorized] for an invalid token and
// [ErrForbidden], without consuming it, for a token issued for another VM or mode.
func (s *Store) Redeem(ctx context.Context, text, vmID string, mode metalv1.ConsoleMode) (Grant, error) {
	if text == "" || len(text) > maxTokenBytes {
		return Grant{}, ErrUnauthorized
	}
	var grant Grant
	err := s.Store.Update(ctx, func(tx store.Tx) error {
		keys, err := trustedKeys(tx)
		if err != nil {
			return err
		}
		c, kid, err := s.verify(text, keys)
		if err != nil {
			return err
		}
		grant = Grant{VM: c.VM, Mode: c.Mode, User: c.Subject}
		if c.VM != vmID || c.Mode != mode {
			return ErrForbidden
		}
		return s.markUsed(tx, kid, c)
	})
	if err != nil {
		return Grant{}, err
	}
	return grant, nil
}

// verify returns a token's claims and key ID. Every failure is a bare ErrUnauthorized, so that an
// attacker learns nothing.
func (s *Store) verify(text string, keys map[string]ed25519.PublicKey) (*claims, string, error) {
	now := s.now()
	c := &claims{}
	parser := jwt.NewParser(jwt.WithValidMethods([]string{jwt.SigningMethodEdDSA.Alg()}), jwt.WithStrictDecoding(),
		jwt.WithExpirationRequired(), jwt.WithTimeFunc(func() time.Time { return now }))
	t, err := parser.ParseWithClaims(text, c, func(t *jwt.Token) (any, error) {
		id, _ := t.Header["kid"].(string)
		if public, ok := keys[id]; ok {
			return public, nil
		}
		return nil, ErrUnauthorized
	})
	if err != nil {
		return nil, "", ErrUnauthorized
	}
	switch {
	case c.IssuedAt == nil || c.IssuedAt.After(now.Add(clockSkew)) || c.ExpiresAt.Sub(c.IssuedAt.Time) > metalv1.MaxTokenTTL:
		return nil, "", ErrUnauthorized
	case c.ID == "" || c.Subject == "":
		return nil, "", ErrUnauthorized
	}
	return c, t.Header["kid"].(string), nil
}

// markUsed records the token as redeemed and prunes expired records.
func (s *Store) markUsed(tx store.Tx, kid string, c *claims) error {
	sum := sha256.Sum256([]byte(kid + "\x00" + c.ID))
	key := hex.EncodeToString(sum[:])
	used, err := tx.Scan(usedTable, store.Scan{Key: key, Limit: 1})
	if err != nil {
		return fmt.Errorf("look up used token: %w", err)
	}
	if len(used) > 0 {
		return ErrUnauthorized
	}
	oldest, err := tx.Scan(usedTable, store.Scan{Limit: 64})
	if err != nil {
		return fmt.Errorf("list used tokens: %w", err)
	}
	// Only a prefix of the table can be trimmed, so an expired row may linger for one token lifetime.
	var below int64
	for _, row := range oldest {
		if at, err := time.Parse(time.RFC3339, string(bytes.TrimSpace(row.Data))); err == nil && at.After(s.now()) {
			break
		}
		below = row.ID + 1
	}
	if below > 0 {
		if err := tx.Trim(usedTable, "", below); err != nil {
			return fmt.Errorf("prune used tokens: %w", err)
		}
	}
	if _, err := tx.Append(usedTable, key, []byte(c.ExpiresAt.UTC().Format(time.RFC3339))); err != nil {
		return fmt.Errorf("mark token as used: %w", err)
	}
	return nil
}

func (s *Store) now() time.Time {
	if s.Now != nil {
		return s.Now()
	}
	return time.Now()
}
