package agentapi

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/netip"
	"strings"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/problem"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/ratelimit"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// enrollInput holds an [agentv1.EnrollRequest] in JSON; see [service.decodeEnrollment].
type enrollInput struct{ RawBody []byte }
type enrollOutput struct{ Body agentv1.EnrollResponse }

const maxCredentialBody = 64 << 10

func (s *service) registerCredentials() {
	rest.Register(s.api, rest.Operation{
		Method: http.MethodPost, Path: Prefix + "/enroll", ID: "enroll-agent", Access: rest.Public, MaxBody: maxCredentialBody,
		Summary: "Enroll a node", Tags: []string{"Credentials"}, Consumes: "application/json",
	}, s.enroll)
	rest.Register(s.api, rest.Operation{
		Method: http.MethodPost, Path: Prefix + "/session", ID: "renew-agent-session", Access: rest.Public, MaxBody: maxCredentialBody,
		Summary: "Renew a session", Tags: []string{"Credentials"}, Quiet: true,
	}, s.renew)
}

func (s *service) checkProtocol(version int) error {
	if version >= agentv1.MinProtocolVersion && version <= agentv1.ProtocolVersion {
		return nil
	}
	return problem.New(http.StatusUnprocessableEntity, agentv1.CodeProtocolUnsupported, fmt.Sprintf(
		"unsupported protocol version %d (the hub supports %d to %d); install freehold-agent %s",
		version, agentv1.MinProtocolVersion, agentv1.ProtocolVersion, s.Version),
		map[string]int{"min": agentv1.MinProtocolVersion, "max": agentv1.ProtocolVersion})
}

var enrollDecoder = rest.NewDecoder[agentv1.EnrollRequest]()

// decodeEnrollment decodes and validates a request. An unsupported protocol version takes precedence
// over other errors, because another version may have other fields.
func (s *service) decodeEnrollment(body []byte) (*agentv1.EnrollRequest, error) {
	var req agentv1.EnrollRequest
	if err := enrollDecoder.Decode(body, &req); err != nil {
		// Unlike the strict decoder, json.Unmarshal skips unknown fields.
		if json.Unmarshal(body, &req) == nil && req.ProtocolVersion != 0 {
			return nil, cmp.Or(s.checkProtocol(req.ProtocolVersion), err)
		}
		return nil, err
	}
	if err := s.checkProtocol(req.ProtocolVersion); err != nil {
		return nil, err
	}
	return &req, validateEnrollment(&req)
}

// enroll exchanges an enrollment token for credentials bound to the node's key.
func (s *service) enroll(ctx context.Context, in *enrollInput) (*enrollOutput, error) {
	req, err := s.decodeEnrollment(in.RawBody)
	if err != nil {
		return nil, err
	}
	remote := rest.ClientAddr(rest.Request(ctx))
	if err := s.throttleEnrollment(ctx, ratelimit.ClientPrefix(remote), req); err != nil {
		return nil, err
	}
	redeem := s.Ledger.Enroll
	if joins(req) {
		redeem = s.Ledger.Join
	}
	var n *hub.Node
	err = s.Store.Update(ctx, func(tx store.Tx) (err error) {
		if n, err = redeem(tx, req); err != nil {
			return err
		}
		// A node can repeat its enrollment until the token expires, so its write budget applies here too.
		if err := s.checkBudget(n.Status.Credential.ID); err != nil {
			return err
		}
		entry := s.auditEntry(ctx, "enroll-agent", req.NodeID)
		entry.Principal, entry.UID = principal(n.Name), n.UID
		if joins(req) {
			if entry, err = entry.WithDetail(map[string]string{"node_token": n.Status.Enrollment.NodeToken}); err != nil {
				return err
			}
		}
		return audit.Append(tx, entry)
	})
	if errors.Is(err, hub.ErrNodeDeleting) {
		s.metrics.enrollment(outcomeRefused)
		s.auditRejection(ctx, "enroll-agent", req.NodeID, hubv1.CodeNodeDeleting)
	}
	if errors.Is(err, hub.ErrInvalidEnrollment) || errors.Is(err, hub.ErrInvalidNodeToken) || errors.Is(err, hub.ErrNameTaken) {
		s.failures.Take(ratelimit.ClientPrefix(remote))
		s.metrics.enrollment(outcomeRefused)
		s.auditRejection(ctx, "enroll-agent", req.NodeID, agentv1.CodeEnrollmentRefused)
		s.Logger.WarnContext(ctx, "enrollment rejected", slog.String("node", req.NodeID), slog.Any("remote", remote))
	}
	if err != nil {
		return nil, err
	}
	s.budget.Charge(n.Status.Credential.ID, nodeWriteCost)
	s.metrics.enrollment(outcomeAccepted)
	s.Logger.InfoContext(ctx, "node enrolled", slog.String("node", n.Name), slog.String("agent_version", req.AgentVersion))
	// Discard the previous agent's cursor and wake its poll.
	s.Presence.Forget(n.Name, n.UID)
	return s.credentials(n)
}

// throttleEnrollment refuses a request from a client with too many failures, unless it has a usable token.
// A node can share its address with others, such as the guests of its host.
func (s *service) throttleEnrollment(ctx context.Context, client netip.Prefix, req *agentv1.EnrollRequest) error {
	after := s.failures.Delay(client)
	if after == 0 {
		return nil
	}
	var usable bool
	err := s.Store.View(ctx, func(r store.Reader) (err error) {
		usable, err = s.Ledger.HasUsableToken(r, req)
		return err
	})
	if err != nil || usable {
		return err
	}
	s.metrics.enrollment(outcomeLimited)
	return tooMany(after)
}

// joins reports whether req has a node token.
func joins(req *agentv1.EnrollRequest) bool {
	return strings.HasPrefix(req.EnrollmentToken, hubv1.NodeTokenPrefix)
}

// signedBy reports whether req has the signature of its join statement by key.
func signedBy(key ed25519.PublicKey, req *agentv1.EnrollRequest) bool {
	signature, err := base64.StdEncoding.DecodeString(req.Signature)
	return err == nil && ed25519.Verify(key, agentv1.JoinStatement(req.NodeID, req.BootID, req.EnrollmentToken), signature)
}

// principal returns a node's name in the audit log.
func principal(node string) string { return "node:" + node }

// auditEntry returns an anonymous audit entry for a credential request.
func (s *service) auditEntry(ctx context.Context, action, node string) audit.Entry {
	e := audit.NewEntry(ctx, "")
	e.Time = s.Now().UTC()
	e.Action = action
	e.Kind = "node"
	e.Name = node
	return e
}

func (s *service) auditRejection(ctx context.Context, action, node, code string) {
	if s.Audit == nil {
		return
	}
	e := s.auditEntry(ctx, action, node)
	e.Outcome, e.Code = audit.Rejected, code
	s.Audit(e)
}

func (s *service) credentials(n *hub.Node) (*enrollOutput, error) {
	session, err := s.tokens.newSession(n.Name, n.UID, n.Status.Credential.ID, n.Status.Boot)
	if err != nil {
		return nil, err
	}
	refresh, err := s.tokens.newRefresh(n.Name, n.UID, n.Status.Credential.ID)
	if err != nil {
		return nil, err
	}
	return &enrollOutput{Body: agentv1.EnrollResponse{Session: session, RefreshCredential: refresh}}, nil
}
