package agentapi

import (
	"cmp"
	"context"
	"math/rand/v2"
	"net/http"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/presence"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// maxCommands is the most commands in one response. The next poll fetches the rest.
	maxCommands = 100
	// maxWait keeps a poll within the write timeout of [rest.Serve].
	maxWait = 30 * time.Second
	// fullReportRetry is how often a poll retries a rate-limited request for a full report.
	fullReportRetry = time.Second
)

type pollInput struct {
	Wait string `query:"wait" doc:"How long to wait for work, such as 30s. By default the poll returns immediately."`
}

type pollOutput struct{ Body *agentv1.Commands }

func (s *service) registerCommands() {
	rest.Register(s.api, rest.Operation{
		Method: http.MethodGet, Path: Prefix + "/commands", ID: "poll-commands", Access: rest.Edit,
		Summary: "Wait for commands", Tags: []string{"Commands"},
	}, s.pollCommands)
}

func (s *service) pollCommands(ctx context.Context, in *pollInput) (*pollOutput, error) {
	wait, err := time.ParseDuration(cmp.Or(in.Wait, "0"))
	if err != nil || wait < 0 {
		return nil, rest.Invalid(rest.Cause{Field: "wait", Message: `must be a duration such as "30s"`})
	}
	if err := s.admit(ctx); err != nil {
		return nil, err
	}
	out, err := s.waitForWork(ctx, min(wait, maxWait))
	return &pollOutput{out}, err
}

// waitForWork blocks until the node has work. It returns an empty response if wait elapses, a newer
// poll replaces this one, or the server shuts down.
func (s *service) waitForWork(ctx context.Context, wait time.Duration) (*agentv1.Commands, error) {
	c := sessionOf(ctx)
	// Register before reading the store, so that no write is missed.
	poll := s.Presence.Poll(c.Subject, c.NodeUID)
	defer poll.Close()
	// Jitter keeps a fleet's polls from expiring together.
	jitter := rand.N(wait/4 + 1)
	timeout := time.After(wait - jitter)
	out, fullRequired, err := s.takeWork(ctx, poll)
	for err == nil && wait > 0 && isEmpty(out) {
		var retry <-chan time.Time
		if fullRequired {
			retry = time.After(fullReportRetry)
		}
		select {
		case <-poll.Wake():
			if poll.Replaced() {
				return out, nil
			}
			out, fullRequired, err = s.takeWork(ctx, poll)
		case <-retry:
			out.FullRequired = s.Presence.RequestFull(c.Subject, c.NodeUID, true)
		case <-timeout:
			return out, nil
		case <-rest.Draining(ctx):
			return out, nil
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
	return out, err
}

func isEmpty(c *agentv1.Commands) bool {
	return len(c.Commands) == 0 && len(c.Requests) == 0 && !c.FullRequired && !c.ValuesDue
}

// takeWork returns the node's current work. It writes to the store only if a command is due.
// Unlike out.FullRequired, fullRequired is not rate limited.
func (s *service) takeWork(ctx context.Context, poll *presence.Poll) (out *agentv1.Commands, fullRequired bool, err error) {
	c := sessionOf(ctx)
	var due, valuesDue bool
	var valuesTag string
	err = s.view(ctx, func(r store.Reader, n *hub.Node) (err error) {
		if valuesTag, valuesDue, err = s.Values.Due(r, n); err != nil {
			return err
		}
		due, fullRequired, err = s.Ledger.HasCommands(r, n.Name, c.boot())
		return err
	})
	var commands []agentv1.Command
	if err == nil && due {
		err = s.update(ctx, func(tx store.Tx, n *hub.Node) (err error) {
			// Check again, so that no command is newer than the tag that accompanies it.
			if valuesTag, valuesDue, err = s.Values.Due(tx, n); err != nil {
				return err
			}
			commands, fullRequired, err = s.Ledger.Dispatch(tx, n.Name, c.boot(), maxCommands)
			return err
		})
	}
	if err != nil {
		return nil, false, err
	}
	out = &agentv1.Commands{
		Commands:     poll.Deliver(commands),
		Requests:     poll.Requests(),
		ValuesTag:    valuesTag,
		ValuesDue:    valuesDue,
		FullRequired: s.Presence.RequestFull(c.Subject, c.NodeUID, fullRequired),
	}
	// A negative charge adds to the budget.
	s.budget.Charge(c.Credential, -commandCredit*len(out.Commands))
	s.metrics.commands.Add(float64(len(out.Commands)))
	return out, fullRequired, nil
}
