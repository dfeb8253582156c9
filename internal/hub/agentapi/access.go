package agentapi

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/hub/problem"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type contextKey struct{}

// sessionOf returns the request's session claims, or nil.
func sessionOf(ctx context.Context) *claims {
	c, _ := ctx.Value(contextKey{}).(*claims)
	return c
}

// authenticate verifies the token. Handlers check for revocation in their own transaction.
func (s *service) authenticate(r *http.Request) (context.Context, error) {
	values := r.Header["Authorization"]
	if len(values) != 1 {
		return nil, unauthorized("exactly one Authorization header is required: Bearer TOKEN")
	}
	scheme, token, _ := strings.Cut(values[0], " ")
	if !strings.EqualFold(scheme, "Bearer") {
		return nil, unauthorized("Authorization header must have the form: Bearer TOKEN")
	}
	c, err := s.tokens.verifySession(strings.TrimSpace(token))
	if err != nil {
		return nil, err
	}
	return context.WithValue(r.Context(), contextKey{}, c), nil
}

// checkCredential returns the node that c was issued for, unless it was deleted or re-enrolled.
func checkCredential(r store.Reader, c *claims) (*hub.Node, error) {
	n, err := hub.Nodes.Get(r, c.Subject)
	switch {
	case errors.Is(err, store.ErrNotFound) || (err == nil && n.UID != c.NodeUID):
		return nil, missingNode(r, c)
	case err != nil:
		return nil, err
	case n.Status.Credential == nil || n.Status.Credential.ID != c.Credential:
		return nil, otherCredential(r, c)
	}
	return n, nil
}

// otherCredential returns the error for a valid token whose node has another credential. Only a recorded
// replacement makes the agent stop its streams.
func otherCredential(r store.Reader, c *claims) error {
	at, err := ledger.ReplacedAt(r, c.Credential)
	switch {
	case err != nil:
		return err
	case at == "":
		return notEnrolled("this server has no record of this enrollment of node %q; enroll it again", c.Subject)
	}
	return problem.New(http.StatusUnauthorized, agentv1.CodeNodeReplaced, fmt.Sprintf("node %q was enrolled again at %s", c.Subject, at), nil)
}

// missingNode returns the error for a valid token whose node does not exist. Only a recorded
// deletion makes the agent stop its streams.
func missingNode(r store.Reader, c *claims) error {
	at, err := ledger.DeletedAt(r, c.NodeUID)
	switch {
	case err != nil:
		return err
	case at == "":
		return notEnrolled("this server has no record of the enrollment of node %q; enroll it again", c.Subject)
	}
	return problem.New(http.StatusUnauthorized, agentv1.CodeNodeDeleted, fmt.Sprintf("node %q was deleted at %s", c.Subject, at), nil)
}

// checkSession is like checkCredential, but also requires c to be from the node's latest boot.
func checkSession(r store.Reader, c *claims) (*hub.Node, error) {
	n, err := checkCredential(r, c)
	if err != nil {
		return nil, err
	}
	switch newest := n.Status.Boot; {
	case newest == c.boot():
		return n, nil
	case newest.Seq > c.BootSeq:
		return nil, superseded(n.Name, newest)
	case newest.Seq == c.BootSeq:
		return nil, conflicting(n.Name, newest)
	}
	// The store is older than the session, so it was restored from a backup.
	return nil, problem.New(http.StatusUnauthorized, agentv1.CodeSessionExpired, "unknown boot; renew the session with POST "+Prefix+"/session", nil)
}

// admit checks the session, unless its node already has a presence entry. This keeps a session of a
// deleted node from creating or replacing such an entry.
func (s *service) admit(ctx context.Context) error {
	c := sessionOf(ctx)
	if s.Presence.Has(c.Subject, c.NodeUID) {
		return nil // the handler's transaction checks the session
	}
	return s.view(ctx, func(store.Reader, *hub.Node) error { return nil })
}

// view checks the session and runs f in the same read transaction.
func (s *service) view(ctx context.Context, f func(store.Reader, *hub.Node) error) error {
	c := sessionOf(ctx)
	return s.Store.View(ctx, func(r store.Reader) error {
		n, err := checkSession(r, c)
		if err != nil {
			return err
		}
		return f(r, n)
	})
}

// update checks the session and runs f in the same write transaction.
func (s *service) update(ctx context.Context, f func(store.Tx, *hub.Node) error) error {
	c := sessionOf(ctx)
	return s.Store.Update(ctx, func(tx store.Tx) error {
		n, err := checkSession(tx, c)
		if err != nil {
			return err
		}
		return f(tx, n)
	})
}

func unauthorized(message string) *rest.Problem {
	return problem.New(http.StatusUnauthorized, hubv1.CodeUnauthorized, message, nil)
}

func notEnrolled(format string, args ...any) *rest.Problem {
	return problem.New(http.StatusUnauthorized, agentv1.CodeNotEnrolled, fmt.Sprintf(format, args...), nil)
}

// bootDetails identify the node's latest boot.
type bootDetails struct {
	BootSeq int64 `json:"boot_seq"`
}

func superseded(name string, newest hub.Boot) *rest.Problem {
	return problem.New(http.StatusConflict, agentv1.CodeSessionSuperseded, fmt.Sprintf(
		"session superseded by boot %d of node %q; unless the agent was restarted, "+
			"two agents share one identity: enroll one of them as a different node", newest.Seq, name),
		bootDetails{newest.Seq})
}

func conflicting(name string, newest hub.Boot) *rest.Problem {
	return problem.New(http.StatusConflict, agentv1.CodeIdentityConflict, fmt.Sprintf(
		"another agent is using boot number %d of node %q; two agents share one identity: enroll one of them as a different node", newest.Seq, name),
		bootDetails{newest.Seq})
}
