package ledger

import (
	"errors"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// Node returns the node with the given ID, or a [hub.NotFoundError].
func (l *Ledger) Node(r store.Reader, id string) (*hub.Node, error) {
	n, err := hub.Nodes.Get(r, id)
	return n, mapNotFound(err, "node", id)
}

// Stream returns a stream, or a [hub.NotFoundError] for the node or the stream.
func (l *Ledger) Stream(r store.Reader, node, resource string) (*hub.Stream, error) {
	if _, err := l.Node(r, node); err != nil {
		return nil, err
	}
	s, err := hub.Streams.Get(r, hubv1.StreamName(node, resource))
	return s, mapNotFound(err, "stream", resource)
}

// Operation returns the intent with the given ID, or a [hub.NotFoundError].
func (l *Ledger) Operation(r store.Reader, id string) (*hub.Intent, error) {
	o, err := hub.Operations.Get(r, id)
	if err != nil {
		return nil, mapNotFound(err, "operation", id)
	}
	return &o.Status, nil
}

// agentNode is [Ledger.Node] for agent requests: a missing node is [hub.ErrNotEnrolled].
func agentNode(r store.Reader, id string) (*hub.Node, error) {
	n, err := hub.Nodes.Get(r, id)
	if errors.Is(err, store.ErrNotFound) {
		return nil, hub.ErrNotEnrolled
	}
	return n, err
}

func mapNotFound(err error, kind, id string) error {
	if errors.Is(err, store.ErrNotFound) {
		return &hub.NotFoundError{Kind: kind, ID: id}
	}
	return err
}
