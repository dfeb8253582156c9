package agent

import (
	"context"
	"crypto/ed25519"
	"encoding/base64"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	agentapi "freehold.dev/freehold/client/agent"
	"freehold.dev/freehold/internal/kernel/store"
)

// ErrNotEnrolled means that the data directory contains no node identity.
var ErrNotEnrolled = errors.New("this node is not enrolled: run the freehold-agent enroll command printed by freehold create node")

// Identity holds the node's credentials. It is stored unencrypted in the agent's database.
type Identity struct {
	NodeID      string `json:"node_id"`
	Server      string `json:"server"`
	CAFile      string `json:"ca_file,omitempty"`
	Fingerprint string `json:"fingerprint,omitempty"`
	// Seed is the seed of the node's Ed25519 key.
	Seed              []byte `json:"seed"`
	RefreshCredential string `json:"refresh_credential"`
	// TokenHash is the SHA-256 of the token used to enroll.
	TokenHash  string    `json:"token_hash,omitempty"`
	EnrolledAt time.Time `json:"enrolled_at"`
	// Retired is set once another agent has taken the place of this one.
	Retired *Retirement `json:"retired,omitempty"`
	// Pending holds the later enrollments that did not complete here. The server may have accepted one.
	Pending []Identity `json:"pending,omitempty"`
}

// Key returns the node's private key.
func (i *Identity) Key() ed25519.PrivateKey { return ed25519.NewKeyFromSeed(i.Seed) }

// publicKey returns the node's public key in its wire format.
func (i *Identity) publicKey() string {
	return base64.StdEncoding.EncodeToString(i.Key().Public().(ed25519.PublicKey))
}

// client returns a client for the node's server. onKeyRotation may be nil.
func (i *Identity) client(c *Config, onKeyRotation func(fingerprint string)) (*agentapi.Client, error) {
	return agentapi.New(agentapi.Options{
		Server: i.Server, CAFile: i.CAFile, Fingerprint: i.Fingerprint, UserAgent: userAgent(c.Version), Timeout: c.Network.Request,
		OnKeyRotation: onKeyRotation,
	})
}

// saveFingerprint pins the server's new key in the stored identity. If that fails, the next boot learns the key again.
func saveFingerprint(s store.Store, logger *slog.Logger, fingerprint string) {
	err := s.Update(context.Background(), func(tx store.Tx) error {
		stored, err := identities.Get(tx, identityName)
		if err != nil {
			return err
		}
		stored.Spec.Fingerprint = fingerprint
		return identities.Update(tx, stored)
	})
	if err != nil {
		logger.Warn("failed to save the fingerprint of the hub's new TLS key", "error", err)
		return
	}
	logger.Info("the hub has rotated its TLS key", "fingerprint", fingerprint)
}

func (i *Identity) sessionRequest(boot Boot, c *Config) agentv1.SessionRequest {
	return agentv1.SessionRequest{
		NodeID: i.NodeID, RefreshCredential: i.RefreshCredential, BootID: boot.ID, BootSeq: boot.Seq,
		ProtocolVersion: agentv1.ProtocolVersion, AgentVersion: c.Version, Capabilities: c.capabilities,
	}
}

var identities = store.Type[Identity, struct{}]{Kind: store.Kind{Name: "agentidentity", Version: 1}}

const (
	identityName = "node"
	// pendingName holds the key of an enrollment that may not have completed.
	pendingName = "pending"
)

// loadIdentity returns the node's identity, or ErrNotEnrolled.
func loadIdentity(ctx context.Context, s store.Store) (*Identity, error) {
	var out *Identity
	err := s.View(ctx, func(r store.Reader) error {
		found, err := identities.Get(r, identityName)
		if err == nil {
			out = &found.Spec
		}
		return err
	})
	if errors.Is(err, store.ErrNotFound) {
		return nil, ErrNotEnrolled
	}
	return out, err
}

// checkIdentities returns [store.ErrCorrupt] if a stored identity cannot be used.
func checkIdentities(r store.Reader) error {
	all, err := r.List(store.Query{Kind: identities.Kind.Name})
	if err != nil {
		return err
	}
	for _, object := range all.Objects {
		if id, err := identities.Decode(object); err != nil || malformed(id.Spec) {
			return fmt.Errorf("%w: the record %q is malformed", store.ErrCorrupt, object.Name)
		}
	}
	return nil
}

func malformed(i Identity) bool {
	return len(i.Seed) != ed25519.SeedSize || slices.ContainsFunc(i.Pending, malformed)
}
