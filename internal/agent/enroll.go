package agent

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	agentapi "freehold.dev/freehold/client/agent"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
)

// Enrollment holds the parameters for enrolling a node with a hub.
type Enrollment struct {
	Server, NodeID, Token string
	// CAFile or Fingerprint selects the server certificate to trust. The default is the system CAs.
	CAFile, Fingerprint string
	Labels              map[string]string
}

// OtherNodeError means that the data directory belongs to another node.
type OtherNodeError struct{ Dir, Node string }

func (e *OtherNodeError) Error() string {
	return fmt.Sprintf("data directory %s belongs to node %s: use another directory or delete this one", e.Dir, e.Node)
}

// openStore opens the agent's database. It fails if another process has it open.
//
// The hub can replace everything in the database except the node's identity. A damaged database is
// therefore set aside if the node is about to be enrolled, and is an error otherwise.
func (c *Config) openStore(ctx context.Context, enrolling bool) (store.Store, error) {
	if err := c.initDataDir(); err != nil {
		return nil, err
	}
	options := sqlite.Options{
		Kinds: Kinds(), Logger: c.Logger, Readers: 2, RecentBytes: 64 << 10,
		// Nothing watches this store, so keep its change log short.
		Keep: time.Minute, KeepEntries: 100,
		Verify: true,
		Remedy: `enroll the node again: stop the agent, and run the command that "freehold enroll node NAME" prints`,
	}
	s, err := openChecked(ctx, c.database(), options)
	if !enrolling || !errors.Is(err, store.ErrCorrupt) {
		return s, err
	}
	c.Logger.WarnContext(ctx, "moving the damaged database aside to enroll again", "error", err)
	if err := sqlite.Discard(ctx, c.database()); err != nil {
		return nil, err
	}
	return sqlite.Open(ctx, c.database(), options)
}

// openChecked is like [sqlite.Open], but also treats a database with an unusable identity as corrupt.
func openChecked(ctx context.Context, path string, options sqlite.Options) (store.Store, error) {
	s, err := sqlite.Open(ctx, path, options)
	if err != nil {
		return nil, err
	}
	// A shutdown during this brief read must not look like a failure.
	if err := s.View(context.WithoutCancel(ctx), checkIdentities); err != nil {
		return nil, errors.Join(fmt.Errorf("read the node's identity from %s: %w; %s", path, err, options.Remedy), s.Close())
	}
	return s, nil
}

// Enroll enrolls the node and saves its identity in the data directory. If the response is lost, it
// can be retried with the same token and directory.
func Enroll(ctx context.Context, c Config, e Enrollment) (*Identity, error) {
	if err := c.prepare(); err != nil {
		return nil, err
	}
	if _, err := c.engines(e.NodeID); err != nil {
		return nil, err
	}
	s, err := c.openStore(ctx, true)
	if err != nil {
		return nil, err
	}
	id, err := enroll(ctx, s, c, e)
	return id, errors.Join(err, s.Close())
}

func enroll(ctx context.Context, s store.Store, c Config, e Enrollment) (*Identity, error) {
	client, err := agentapi.New(agentapi.Options{Server: e.Server, CAFile: e.CAFile, Fingerprint: e.Fingerprint, UserAgent: userAgent(c.Version)})
	if err != nil {
		return nil, err
	}
	defer client.Close()
	pending, boot, err := prepareEnrollment(ctx, s, c.Data, e)
	if err != nil {
		return nil, err
	}
	previousKey, err := c.carryOverStreams(ctx, s, boot)
	if err != nil {
		return nil, err
	}
	signature := ed25519.Sign(pending.Key(), agentv1.JoinStatement(e.NodeID, boot.ID, e.Token))
	resp, err := client.Enroll(ctx, agentv1.EnrollRequest{
		NodeID: e.NodeID, EnrollmentToken: e.Token, ProtocolVersion: agentv1.ProtocolVersion, AgentVersion: c.Version,
		PublicKey: pending.publicKey(), PreviousKey: previousKey, Signature: base64.StdEncoding.EncodeToString(signature),
		Labels: e.Labels, Capabilities: c.capabilities, BootID: boot.ID, BootSeq: boot.Seq,
	})
	if err != nil {
		return nil, fmt.Errorf("enroll node %s at %s: %w", e.NodeID, e.Server, err)
	}
	pending.RefreshCredential = resp.RefreshCredential
	pending.EnrolledAt = time.Now().UTC()
	if err := s.Update(ctx, func(tx store.Tx) error { return put(tx, identities, identityName, *pending) }); err != nil {
		return nil, fmt.Errorf("save node identity: %w", err)
	}
	return pending, nil
}

// carryOverStreams returns the public key of the enrollment whose streams the node keeps. It returns ""
// if the node has never enrolled, or was deleted or retired, in which case it also forgets the streams and
// values. The hub sends those that are still wanted.
func (c *Config) carryOverStreams(ctx context.Context, s store.Store, boot Boot) (string, error) {
	previous, err := loadIdentity(ctx, s)
	switch {
	case errors.Is(err, ErrNotEnrolled):
		return "", nil
	case err != nil:
		return "", fmt.Errorf("load node identity: %w", err)
	case previous.Retired == nil && !c.wasDeleted(ctx, previous, boot):
		return previous.publicKey(), nil
	}
	if err := errors.Join(s.Update(ctx, forgetStreams), os.RemoveAll(c.values())); err != nil {
		return "", fmt.Errorf("remove the former streams of node %s: %w", previous.NodeID, err)
	}
	return "", nil
}

func userAgent(version string) string { return "freehold-agent/" + version }

// prepareEnrollment saves a new key before it is sent to the hub. A retry with the same token
// reuses the key.
func prepareEnrollment(ctx context.Context, s store.Store, dir string, e Enrollment) (*Identity, Boot, error) {
	boot := Boot{ID: newID()}
	seed := make([]byte, ed25519.SeedSize)
	_, _ = rand.Read(seed) // never fails
	next := Identity{
		NodeID: e.NodeID, Server: e.Server, CAFile: e.CAFile, Fingerprint: e.Fingerprint,
		Seed: seed, TokenHash: tokenHash(e.Token),
	}
	err := s.Update(ctx, func(tx store.Tx) error {
		var err error
		if boot.Seq, err = nextBoot(tx); err != nil {
			return err
		}
		known, err := identities.Get(tx, identityName)
		if err == nil && known.Spec.NodeID != e.NodeID {
			return &OtherNodeError{dir, known.Spec.NodeID}
		}
		if before, err := identities.Get(tx, pendingName); err == nil && before.Spec.TokenHash == next.TokenHash {
			// A retired key may now belong to a clone, which a repeated enrollment would displace.
			retired := known != nil && known.Spec.Retired != nil && bytes.Equal(known.Spec.Seed, before.Spec.Seed)
			if !retired {
				next.Seed = before.Spec.Seed
			}
		}
		sameKey := func(i Identity) bool { return bytes.Equal(i.Seed, next.Seed) }
		if known != nil && !sameKey(known.Spec) && !slices.ContainsFunc(known.Spec.Pending, sameKey) {
			known.Spec.Pending = append(known.Spec.Pending, next)
			if err := identities.Update(tx, known); err != nil {
				return fmt.Errorf("record the pending enrollment: %w", err)
			}
		}
		return put(tx, identities, pendingName, next)
	})
	return &next, boot, err
}

// openSession starts a session. If the server rejects the node's key, it tries those of the pending
// enrollments, because this agent may have replaced itself. The caller must hold l.renewing.
func (l *link) openSession(ctx context.Context) (*agentv1.Session, error) {
	id := l.identity.Load()
	request := l.request
	request.RefreshCredential = id.RefreshCredential
	request.UptimeMS = max(time.Since(l.startedAt).Milliseconds(), 1)
	s, err := l.client.Session(ctx, request, id.Key())
	for _, pending := range id.Pending {
		if !agentapi.HasCode(err, agentv1.CodeNodeReplaced, agentv1.CodeNotEnrolled) {
			break
		}
		request.PendingKey = pending.publicKey()
		s, err = l.client.Session(ctx, request, pending.Key())
		if err == nil {
			pending.RefreshCredential = s.NewRefreshCredential
			pending.EnrolledAt = time.Now().UTC()
			l.identity.Store(&pending)
			l.enrolled(ctx, pending)
		}
	}
	return s, err
}

// completeEnrollment saves an identity that was pending. If that fails, the next boot completes it again.
func (a *agent) completeEnrollment(ctx context.Context, id Identity) {
	if err := a.core.config.Store.Update(ctx, func(tx store.Tx) error { return put(tx, identities, identityName, id) }); err != nil {
		a.config.Logger.WarnContext(ctx, "failed to save the node's new identity", "error", err)
		return
	}
	a.config.Logger.InfoContext(ctx, "completed an enrollment whose response was lost")
}

func tokenHash(token string) string {
	sum := sha256.Sum256([]byte(token))
	return hex.EncodeToString(sum[:])
}
