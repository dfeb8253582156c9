package events

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"freehold.dev/freehold/api/meta"
)

const (
	// window is the maximum number of unacknowledged messages.
	window              = 256
	ackTimeout          = 20 * time.Second
	brokerCheckInterval = time.Second
	// The stream retains about as much as the change log. A message is about 300 bytes.
	maxMessages  = 100_000
	maxBytes     = 30 << 20
	maxConsumers = 1000
	// In a cluster, the stream survives the loss of one server.
	clusterReplicas  = 3
	codeNotClustered = 10074 // JetStream's error code for replicas on a standalone server
	// serverIDKey is the stream metadata key that holds the publishing server's ID.
	serverIDKey = "freehold.dev/server-id"
)

// journal appends to the stream as its only publisher.
type journal struct {
	js     jetstream.JetStream
	stream jetstream.Stream
	// last is the sequence number of the last message sent, and lastAck is its acknowledgment. pending
	// counts the messages sent since the last flush.
	last    uint64
	pending int
	lastAck jetstream.PubAckFuture
	// checkBroker, if set, is polled during a flush, because NATS does not reply to a publish that
	// it cannot store.
	checkBroker func() error

	mu     sync.Mutex
	failed error
}

// openJournal opens or creates the stream. It does not change the configuration of an existing one.
func openJournal(ctx context.Context, nc *nats.Conn, serverID string) (*journal, error) {
	j := &journal{}
	var err error
	j.js, err = jetstream.New(nc, jetstream.WithPublishAsyncErrHandler(j.fail), jetstream.WithPublishAsyncTimeout(ackTimeout),
		jetstream.WithPublishAsyncMaxPending(2*window), jetstream.WithDefaultTimeout(ackTimeout))
	if err != nil {
		return nil, fmt.Errorf("create JetStream client: %w", err)
	}
	j.stream, err = j.js.Stream(ctx, meta.EventStream)
	if errors.Is(err, jetstream.ErrStreamNotFound) {
		config := jetstream.StreamConfig{
			Name: meta.EventStream, Subjects: []string{meta.EventStream + ".>"},
			Description: "Ordered change events of a Freehold server",
			Metadata:    map[string]string{serverIDKey: serverID},
			MaxMsgs:     maxMessages, MaxBytes: maxBytes, MaxConsumers: maxConsumers, AllowDirect: true, Replicas: clusterReplicas,
		}
		j.stream, err = j.js.CreateStream(ctx, config)
		if errors.Is(err, &jetstream.APIError{ErrorCode: codeNotClustered}) {
			config.Replicas = 1
			j.stream, err = j.js.CreateStream(ctx, config)
		} else if err != nil {
			err = fmt.Errorf("%w; in a cluster of fewer than %d servers, create the stream yourself", err, clusterReplicas)
		}
	}
	if err != nil {
		return nil, fmt.Errorf("open the stream %q: %w", meta.EventStream, err)
	}
	if ownedByOther(j.stream.CachedInfo().Config.Metadata, serverID) {
		return nil, fmt.Errorf("stream %q belongs to another Freehold server: use a separate NATS account for each server, "+
			"or delete the stream if that server is gone", meta.EventStream)
	}
	return j, nil
}

// ownedByOther reports whether a stream's metadata marks it as another server's: it has a key that
// starts with "freehold.dev/", but not this server's ID. A stream that the operator created has no
// such key.
func ownedByOther(metadata map[string]string, serverID string) bool {
	for key := range metadata {
		if strings.HasPrefix(key, "freehold.dev/") {
			return metadata[serverIDKey] != serverID
		}
	}
	return false
}

// position returns the position of the last message, or zero if the stream is empty. It also sets
// j.last, so it must be called before append.
func (j *journal) position(ctx context.Context) (position, error) {
	info, err := j.stream.Info(ctx)
	if err != nil {
		return position{}, fmt.Errorf("get stream info: %w", err)
	}
	j.last = info.State.LastSeq
	if info.State.Msgs == 0 {
		return position{}, nil
	}
	m, err := j.stream.GetMsg(ctx, j.last)
	if err != nil {
		return position{}, fmt.Errorf("read the stream's last message: %w", err)
	}
	p, err := parsePosition(m.Data)
	if err != nil {
		return position{}, fmt.Errorf("parse the stream's last message: %w", err)
	}
	return p, nil
}

// append publishes m asynchronously. Call flush to wait for the acknowledgment.
func (j *journal) append(ctx context.Context, m message) error {
	data, err := json.Marshal(m.change)
	if err != nil {
		return fmt.Errorf("encode event: %w", err)
	}
	// Deduplicate by sequence number, not message ID: a restored store may reuse revisions.
	j.lastAck, err = j.js.PublishAsync(m.subject, data, jetstream.WithExpectLastSequence(j.last))
	if err != nil {
		return fmt.Errorf("publish: %w", err)
	}
	j.last++
	j.pending++
	if j.pending >= window {
		return j.flush(ctx)
	}
	return nil
}

// flush waits for the last message to be acknowledged, which implies that all earlier ones were
// stored.
func (j *journal) flush(ctx context.Context) error {
	if j.pending == 0 {
		return nil
	}
	j.pending = 0
	ticker := time.NewTicker(brokerCheckInterval)
	defer ticker.Stop()
	for {
		select {
		case ack := <-j.lastAck.Ok():
			if ack.Sequence != j.last {
				return fmt.Errorf("publish: got sequence number %d, want %d", ack.Sequence, j.last)
			}
			return nil
		case err := <-j.lastAck.Err():
			j.mu.Lock()
			defer j.mu.Unlock()
			return cmp.Or(j.failed, fmt.Errorf("publish: %w", err))
		case <-ticker.C:
			if j.checkBroker != nil {
				if err := j.checkBroker(); err != nil {
					return fmt.Errorf("publish: %w", err)
				}
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// fail records the first error. Later messages fail only because their predecessor is missing.
func (j *journal) fail(_ jetstream.JetStream, m *nats.Msg, err error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.failed == nil {
		j.failed = fmt.Errorf("publish on %s: %w", m.Subject, err)
	}
}
