package ledger

import (
	"crypto/rand"
	"crypto/subtle"
	"errors"
	"fmt"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// NewNodeToken generates the secret of a node token, and the hash to store.
func NewNodeToken() (secret, hash string) {
	secret = hubv1.NodeTokenPrefix + rand.Text()
	return secret, hashOf(secret)
}

// Join creates and enrolls a node with a node token. A retry with the same token, name and key does not
// count as another use. The caller must validate req, including its signature.
//
// Errors: [hub.ErrInvalidNodeToken], [hub.ErrNameTaken], [hub.ErrNodeDeleting].
func (l *Ledger) Join(tx store.Tx, req *agentv1.EnrollRequest) (*hub.Node, error) {
	hash := hashOf(req.EnrollmentToken)
	found, _, err := hub.NodeTokens.List(tx, store.Query{Index: hub.IndexTokenHash, Value: hash})
	if err != nil {
		return nil, fmt.Errorf("look up node token: %w", err)
	}
	if len(found) == 0 || !l.now().Before(found[0].Spec.ExpiresAt) {
		return nil, hub.ErrInvalidNodeToken
	}
	token := found[0]
	existing, err := hub.Nodes.Get(tx, req.NodeID)
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return nil, fmt.Errorf("read node %q: %w", req.NodeID, err)
	}
	switch {
	case existing != nil && existing.Status.Enrollment.Redeemed(hash, req.PublicKey):
		return l.Enroll(tx, req)
	case token.Status.Unverified || token.Status.Uses >= token.Spec.MaxUses:
		return nil, hub.ErrInvalidNodeToken
	case existing != nil:
		return nil, hub.ErrNameTaken
	}
	token.Status.Uses++
	if err := hub.NodeTokens.Update(tx, token); err != nil {
		return nil, fmt.Errorf("count the use of node token %q: %w", token.Name, err)
	}
	node, err := l.RegisterNode(tx, req.NodeID, token.Labels, hub.Enrollment{Hash: hash, ExpiresAt: token.Spec.ExpiresAt, NodeToken: token.Name})
	if err != nil {
		return nil, err
	}
	return node, l.enroll(tx, node, req)
}

// HasUsableToken reports whether req has a token that is neither wrong, expired nor used up by others. Unlike
// [Ledger.Enroll] and [Ledger.Join], which decide, it needs no write transaction.
func (l *Ledger) HasUsableToken(r store.Reader, req *agentv1.EnrollRequest) (bool, error) {
	hash := hashOf(req.EnrollmentToken)
	node, err := hub.Nodes.Get(r, req.NodeID)
	if err == nil {
		e := node.Status.Enrollment
		if e == nil || subtle.ConstantTimeCompare([]byte(e.Hash), []byte(hash)) == 0 {
			return false, nil
		}
		current := e.NonExpiring || l.now().Before(e.ExpiresAt)
		return current && (e.UsedBy == "" || e.UsedBy == req.PublicKey), nil
	}
	if !errors.Is(err, store.ErrNotFound) {
		return false, fmt.Errorf("read node %q: %w", req.NodeID, err)
	}
	found, _, err := hub.NodeTokens.List(r, store.Query{Index: hub.IndexTokenHash, Value: hash})
	if err != nil {
		return false, fmt.Errorf("look up node token: %w", err)
	}
	if len(found) == 0 {
		return false, nil
	}
	t := found[0]
	return l.now().Before(t.Spec.ExpiresAt) && !t.Status.Unverified && t.Status.Uses < t.Spec.MaxUses, nil
}

// replacedBlob holds the time at which another enrollment replaced a credential. It never expires,
// because the credential's agent can return at any time and must then stop its streams.
func replacedBlob(credential string) string { return "hub/replaced/" + credential }

// markReplaced records the replacement of c, which may be nil.
func markReplaced(tx store.Tx, c *hub.Credential, now time.Time) error {
	if c == nil {
		return nil
	}
	return tx.PutBlob(replacedBlob(c.ID), now.AppendFormat(nil, time.RFC3339))
}

// ReplacedAt returns when another enrollment replaced a credential, in RFC 3339 format. It returns ""
// if there is no record of that, as for a credential that is newer than a restored backup.
func ReplacedAt(r store.Reader, credential string) (string, error) {
	at, err := r.Blob(replacedBlob(credential))
	if errors.Is(err, store.ErrNotFound) {
		return "", nil
	}
	return string(at), err
}
