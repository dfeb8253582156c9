package agentapi

import (
	"context"
	"crypto/ed25519"
	"encoding/base64"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"slices"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/hub/problem"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/ratelimit"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type sessionInput struct{ Body agentv1.SessionRequest }
type sessionOutput struct{ Body agentv1.Session }

// challengeDetails are the details of [agentv1.CodeChallenge].
type challengeDetails struct {
	Challenge string `json:"challenge"`
}

// renew issues a session to a caller that holds both the refresh credential and the node's key.
func (s *service) renew(ctx context.Context, in *sessionInput) (*sessionOutput, error) {
	req := &in.Body
	if err := validateSession(req); err != nil {
		return nil, err
	}
	if err := s.checkProtocol(req.ProtocolVersion); err != nil {
		return nil, err
	}
	c, cause := s.tokens.verifyRefresh(req.RefreshCredential)
	if cause == nil && c.Subject != req.NodeID {
		cause = unauthorized("refresh credential belongs to a different node")
	}
	if cause != nil {
		return nil, s.authFailure(ctx, cause)
	}
	if req.PendingKey != "" {
		if err := s.resumeEnrollment(ctx, c, req.PendingKey); err != nil {
			return nil, err
		}
	}
	issuedAt, err := s.verifySignature(ctx, c, req)
	if err != nil {
		return nil, err
	}
	boot := hub.Boot{ID: req.BootID, Seq: req.BootSeq}
	if err := s.recordBoot(ctx, c, req, boot, issuedAt); err != nil {
		return nil, err
	}
	session, err := s.tokens.newSession(c.Subject, c.NodeUID, c.Credential, boot)
	if err != nil {
		return nil, err
	}
	if req.PendingKey != "" {
		if session.NewRefreshCredential, err = s.tokens.newRefresh(c.Subject, c.NodeUID, c.Credential); err != nil {
			return nil, err
		}
	}
	s.metrics.session(outcomeAccepted)
	return &sessionOutput{Body: session}, nil
}

// resumeEnrollment makes c refer to the node's current credential, if that has the given public key. The
// caller must then verify the signature, which only the agent that enrolled the key can make.
func (s *service) resumeEnrollment(ctx context.Context, c *claims, publicKey string) error {
	return s.Store.View(ctx, func(r store.Reader) error {
		n, err := hub.Nodes.Get(r, c.Subject)
		if errors.Is(err, store.ErrNotFound) {
			return missingNode(r, c)
		}
		if err != nil {
			return fmt.Errorf("read node %q: %w", c.Subject, err)
		}
		if current := n.Status.Credential; current != nil && current.PublicKey == publicKey {
			c.Credential = current.ID
		}
		return nil
	})
}

// authFailure counts a failure against the caller's address and returns cause or a rate limit
// error. Only failures are limited, so a valid node behind the same address is unaffected.
func (s *service) authFailure(ctx context.Context, cause error) error {
	remote := rest.ClientAddr(rest.Request(ctx))
	if after := s.failures.Delay(ratelimit.ClientPrefix(remote)); after > 0 {
		s.metrics.session(outcomeLimited)
		return tooMany(after)
	}
	s.failures.Take(ratelimit.ClientPrefix(remote))
	s.metrics.session(outcomeRefused)
	return cause
}

// verifySignature checks the signed challenge against the node's key and returns its issue time.
func (s *service) verifySignature(ctx context.Context, c *claims, req *agentv1.SessionRequest) (issuedAt time.Time, err error) {
	var key []byte
	err = s.Store.View(ctx, func(r store.Reader) error {
		n, err := checkCredential(r, c)
		if err != nil {
			return err
		}
		key, err = base64.StdEncoding.DecodeString(n.Status.Credential.PublicKey)
		if err != nil {
			return fmt.Errorf("decode the public key of node %q: %w", n.Name, err)
		}
		return nil
	})
	if err != nil {
		return issuedAt, err
	}
	issuedAt, ok := s.tokens.verifyChallenge(req.Challenge, c.NodeUID, req.BootID)
	if !ok {
		return issuedAt, problem.New(http.StatusUnauthorized, agentv1.CodeChallenge,
			"sign the challenge with the node's key and retry with the challenge and signature",
			challengeDetails{s.tokens.challenge(c.NodeUID, req.BootID)})
	}
	signature, err := base64.StdEncoding.DecodeString(req.Signature)
	if err != nil || len(key) != ed25519.PublicKeySize ||
		!ed25519.Verify(key, agentv1.SessionStatement(req.NodeID, req.BootID, req.Challenge), signature) {
		s.auditRejection(ctx, "renew-agent-session", c.Subject, hubv1.CodeUnauthorized)
		return issuedAt, s.authFailure(ctx, unauthorized("signature does not match the node's enrolled key"))
	}
	return issuedAt, nil
}

// recordBoot stores a new boot; renewals by the current boot write nothing. An older boot is
// rejected and recorded as an identity conflict, unless its challenge predates the current boot. In
// that case the request is merely a delayed one from before an agent restart.
//
// The rejection stops the caller's streams only if the current boot was active during the caller's
// lifetime. Otherwise, the caller may be the only agent, on a disk that was restored.
func (s *service) recordBoot(ctx context.Context, c *claims, req *agentv1.SessionRequest, boot hub.Boot, issuedAt time.Time) error {
	known := false
	err := s.Store.View(ctx, func(r store.Reader) error {
		n, err := checkCredential(r, c)
		known = err == nil && n.Status.Boot == boot && sameAgent(&n.Status, req)
		return err
	})
	if err != nil || known {
		return err
	}
	if err := s.checkBudget(c.Credential); err != nil {
		return err
	}
	s.budget.Charge(c.Credential, nodeWriteCost)
	var late bool // the challenge was issued before the current boot was recorded
	var alone bool
	err = s.Store.Update(ctx, func(tx store.Tx) error {
		n, err := checkCredential(tx, c)
		if err != nil {
			return err
		}
		late = issuedAt.Before(n.Status.BootFirstSeenAt)
		alone = req.UptimeMS > 0 && s.silence(n).Milliseconds() > req.UptimeMS
		_, err = s.Ledger.NewBoot(tx, c.Subject, c.Credential, ledger.BootInfo{
			Boot: boot, AgentVersion: req.AgentVersion, ProtocolVersion: req.ProtocolVersion, Capabilities: req.Capabilities,
		})
		return err
	})
	olderBootIsAlive := errors.Is(err, hub.ErrSessionSuperseded) && !late
	if olderBootIsAlive || errors.Is(err, hub.ErrIdentityConflict) {
		if recordErr := s.recordConflict(ctx, c, boot, err); recordErr != nil {
			return recordErr
		}
		if alone {
			return problem.New(http.StatusConflict, agentv1.CodeBootOutdated, fmt.Sprintf(
				"node %q has already used boot number %d, so this data directory is an old copy", c.Subject, boot.Seq), nil)
		}
	}
	if err != nil {
		return err
	}
	// Make the previous boot's poll notice that its session is superseded.
	s.Presence.Wake(c.Subject)
	return nil
}

// silence returns the time since the node's current boot began or last reported.
func (s *service) silence(n *hub.Node) time.Duration {
	heard := n.Status.BootFirstSeenAt
	if reported, ok := s.Presence.LastReport(n.Name); ok && reported.After(heard) {
		heard = reported
	}
	return s.Now().Sub(heard)
}

// recordConflict sets the IdentityConflict condition and audits its first occurrence.
func (s *service) recordConflict(ctx context.Context, c *claims, boot hub.Boot, cause error) error {
	remote := rest.ClientAddr(rest.Request(ctx))
	s.metrics.session(outcomeConflict)
	s.Logger.WarnContext(ctx, "node identity conflict",
		slog.String("node", c.Subject), slog.Any("remote", remote), slog.Int64("boot_seq", boot.Seq), slog.Any("error", cause))
	message := fmt.Sprintf("agent at %s requested a session for boot %d, which is in use or superseded: "+
		"if its disk was cloned, enroll one of the two agents as a different node; if it was restored, enroll this node again", remote, boot.Seq)
	return s.Store.Update(ctx, func(tx store.Tx) error {
		if _, err := checkCredential(tx, c); err != nil {
			return err
		}
		added, err := s.Ledger.RecordConflict(tx, c.Subject, message)
		if err != nil || !added {
			return err
		}
		entry := s.auditEntry(ctx, "renew-agent-session", c.Subject)
		entry.Principal, entry.UID = principal(c.Subject), c.NodeUID
		entry.Outcome = audit.Rejected
		entry.Code = agentv1.CodeIdentityConflict
		return audit.Append(tx, entry)
	})
}

func sameAgent(st *hub.NodeStatus, req *agentv1.SessionRequest) bool {
	return st.AgentVersion == req.AgentVersion && st.ProtocolVersion == req.ProtocolVersion && slices.Equal(st.Capabilities, req.Capabilities)
}
