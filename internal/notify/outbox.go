package notify

import (
	"slices"
	"time"

	"freehold.dev/freehold/api/meta"
	notifyv1 "freehold.dev/freehold/api/notify"
	"freehold.dev/freehold/internal/kernel/retry"
)

const (
	maxBacklog = 50
	// maxAge keeps a message that the service will never accept from blocking the others forever.
	maxAge        = 24 * time.Hour
	maxRetryDelay = 5 * time.Minute
)

// outbox holds the messages of one channel, which are delivered in order. The exported fields are stored.
type outbox struct {
	Messages []*message `json:"messages,omitempty"`
	// Dropped counts the messages that were dropped since the last catch-up message.
	Dropped int `json:"dropped,omitempty"`
	// Introduced is set once the channel has been given the problems that were reported before it existed.
	Introduced bool `json:"introduced,omitempty"`
	// Error is that of the latest delivery.
	Error       string    `json:"error,omitempty"`
	DeliveredAt time.Time `json:"deliveredAt,omitzero"`

	channel  *channel
	sending  bool
	failures int
	retryAt  time.Time
}

// setChannel records the current state of the channel. A new URL gets an attempt at once.
func (o *outbox) setChannel(c *channel) {
	newURL := c.Generation != c.Status.ObservedGeneration && (o.channel == nil || o.channel.Generation != c.Generation)
	o.channel = c
	if !newURL {
		return
	}
	o.failures = 0
	o.retryAt = time.Time{}
	if len(o.Messages) == 0 {
		o.Error = ""
		o.DeliveredAt = time.Time{}
	}
}

// catchUp tells the channel what it has missed, because it is new or has dropped messages.
func (o *outbox) catchUp(t *tracker, now time.Time) {
	if !o.Introduced {
		o.Introduced = true
		if open := t.open(); len(open) > 0 {
			o.add(attentionMessage(open, now))
		}
	}
	for len(o.Messages) > 0 && now.Sub(o.Messages[0].CreatedAt) > maxAge {
		o.dropOldest()
	}
	if o.Dropped > 0 && len(o.Messages) == 0 {
		o.add(catchUpMessage(o.Dropped, t.open(), now))
		o.Dropped = 0
	}
}

func (o *outbox) add(m *message) {
	if m.subject == singular+"/"+o.channel.Name {
		return // it could only arrive once it is no longer true
	}
	o.Messages = append(o.Messages, m)
	if len(o.Messages) > maxBacklog {
		o.dropOldest()
	}
}

func (o *outbox) dropOldest() {
	o.Dropped += max(1, o.Messages[0].Replaces)
	o.Messages = slices.Delete(o.Messages, 0, 1)
}

// next returns the message to send now, or nil.
func (o *outbox) next(now time.Time) *message {
	if o.sending || len(o.Messages) == 0 || now.Before(o.retryAt) {
		return nil
	}
	return o.Messages[0]
}

// attempt is the outcome of a delivery.
type attempt struct {
	channel *channel
	// message is nil for a test message.
	message *message
	err     error
}

func (o *outbox) finish(a attempt, now time.Time) {
	if a.message != nil {
		o.sending = false
		if a.err == nil {
			o.Messages = slices.DeleteFunc(o.Messages, func(m *message) bool { return m == a.message })
		}
	}
	switch {
	case a.channel.Generation != o.channel.Generation: // it says nothing about the present URL
	case a.err == nil:
		o.Error = ""
		o.DeliveredAt = now.UTC().Truncate(time.Second)
		o.failures = 0
		o.retryAt = time.Time{}
	default:
		o.Error = a.err.Error()
		o.failures++
		o.retryAt = now.Add(retry.Delay(o.failures, interval, maxRetryDelay))
	}
}

// status returns the status that the channel should have.
func (o *outbox) status(now time.Time) channelStatus {
	s := o.channel.Status
	s.ObservedGeneration = o.channel.Generation
	s.Pending = len(o.Messages)
	s.LastDeliveredAt = o.DeliveredAt
	ready := meta.Condition{Type: meta.ConditionReady, Status: meta.ConditionTrue, Reason: "Delivered"}
	switch {
	case o.Error != "":
		ready.Status = meta.ConditionFalse
		ready.Reason = notifyv1.ReasonDeliveryFailed
		ready.Message = o.Error
	case o.DeliveredAt.IsZero():
		ready.Reason = "Untested"
		ready.Message = "no message has been sent yet"
	}
	s.Conditions = slices.Clone(s.Conditions)
	meta.SetCondition(&s.Conditions, ready, now.UTC().Truncate(time.Second))
	return s
}
