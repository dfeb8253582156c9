package agent

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/nodeconfig"
	"freehold.dev/freehold/internal/agent/secrets"
)

// settings returns the node configuration, with the fleet variables that it does not override.
func (n *nodeEngine) settings() *nodeconfig.Config {
	c := *n.current.Load()
	variables := map[string]string{}
	for key, v := range n.vault.snapshot() {
		if key.Kind == hubv1.KindFleetVariable {
			variables[key.Name] = v.Value
		}
	}
	maps.Copy(variables, c.Variables)
	c.Variables = variables
	return &c
}

// secret looks up a secret on the node, and then among those from the server.
func (n *nodeEngine) secret(name string) (string, error) {
	value, err := n.ownSecret(name)
	if !errors.Is(err, secrets.ErrNotFound) {
		return value, err
	}
	if v, ok := n.vault.snapshot()[agentv1.ValueKey{Kind: hubv1.KindSecret, Name: name}]; ok {
		return v.Value, nil
	}
	return "", fmt.Errorf("%w, and the server has sent no such secret to this node", err)
}

// held describes the values from the server.
func (n *nodeEngine) held() []agentv1.HeldValue {
	var out []agentv1.HeldValue
	for _, v := range n.vault.snapshot().sorted() {
		out = append(out, agentv1.HeldValue{ValueInfo: v.ValueInfo, Overridden: n.overrides(v.ValueKey)})
	}
	return out
}

func (n *nodeEngine) overrides(key agentv1.ValueKey) bool {
	if key.Kind == hubv1.KindSecret {
		_, err := n.ownSecret(key.Name)
		return !errors.Is(err, secrets.ErrNotFound)
	}
	_, own := n.current.Load().Variables[key.Name]
	return own
}

// valueSync is the state of the exchange of values with the server.
type valueSync struct {
	// mu is held for a whole exchange, and for any other change to the vault.
	mu  sync.Mutex
	seq int64
	// tag and reported are the result of the last complete exchange.
	tag      string
	reported []agentv1.HeldValue
}

// maxSyncRounds exceeds the number of responses that the largest set of values needs.
const maxSyncRounds = 200

// syncValues updates the node's values if they have changed on the node or, according to poll, at the
// server. poll may be nil.
func (a *agent) syncValues(ctx context.Context, poll *agentv1.Commands) error {
	s, node := &a.values, a.driver.node
	s.mu.Lock()
	changedAtServer := poll != nil && (poll.ValuesDue || poll.ValuesTag != s.tag)
	changedHere := !slices.Equal(node.held(), s.reported)
	s.mu.Unlock()
	if !changedAtServer && !changedHere {
		return nil
	}
	var saveErr error
	err := a.link.doNow(ctx, func(ctx context.Context) (err error) {
		saveErr, err = a.exchangeValues(ctx)
		return err
	})
	return errors.Join(err, saveErr)
}

// exchangeValues applies the server's changes until there are none. Only requestErr concerns the connection.
func (a *agent) exchangeValues(ctx context.Context) (saveErr, requestErr error) {
	s, node := &a.values, a.driver.node
	s.mu.Lock()
	defer s.mu.Unlock()
	for range maxSyncRounds {
		s.seq++
		held := node.held()
		changes, err := a.link.client.Values(ctx, agentv1.ValuesRequest{Seq: s.seq, Held: held})
		if err != nil {
			return nil, err
		}
		if changes.Empty() {
			s.tag, s.reported = changes.Tag, held
			return nil, nil
		}
		if err := node.vault.apply(ctx, changes); err != nil {
			return err, nil
		}
		a.core.ValuesChanged()
		a.driver.wake()
	}
	return nil, errors.New("the server keeps sending changes")
}

// requireValues updates the node's values before the commands of a poll are accepted. If that fails, it
// rejects the commands that could start a stream with outdated values, and removes them from poll.
func (a *agent) requireValues(ctx context.Context, poll *agentv1.Commands) (ok bool) {
	err := a.syncValues(ctx, poll)
	if err == nil {
		return true
	}
	a.config.Logger.WarnContext(ctx, "failed to update secrets and variables", "error", err)
	cause := failure(hubv1.ClassNodeUnavailable, "values_unavailable", "update secrets and variables: "+err.Error())
	var rest []agentv1.Command
	for _, cmd := range poll.Commands {
		if cmd.State != hubv1.StateRunning || !a.core.Reject(&cmd, cause) {
			rest = append(rest, cmd)
		}
	}
	poll.Commands = rest
	a.wakeReporter()
	return false
}

// overrideLoop notifies the server when a value of the node's own begins or ceases to override one of the server's.
func (a *agent) overrideLoop(ctx context.Context) {
	for ctx.Err() == nil {
		wait(ctx, a.config.Network.Heartbeat/3)
		if a.link.State().Connected {
			_ = a.syncValues(ctx, nil) // the next poll retries, and logs a failure
		}
	}
}

// eraseValues removes the server's values from a machine that is no longer the node.
func (a *agent) eraseValues(ctx context.Context) {
	a.values.mu.Lock()
	defer a.values.mu.Unlock()
	if err := a.driver.node.vault.erase(); err != nil {
		a.config.Logger.ErrorContext(ctx, "failed to erase the secrets and variables that the server sent", "error", err)
	}
}

// Reject reports a command as failed. It returns false, and does nothing, if the command is a duplicate
// of one that was accepted.
func (c *Core) Reject(cmd *agentv1.Command, cause *hubv1.Failure) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s := c.streams[cmd.StreamID]; s != nil && s.rec.knownAttempt(cmd.AttemptID) != nil {
		return false
	}
	c.reporting.reject(cmd.AttemptID, cause)
	return true
}

// ValuesChanged retries the streams that new secrets or variables may fix.
func (c *Core) ValuesChanged() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.retryRejected()
}
