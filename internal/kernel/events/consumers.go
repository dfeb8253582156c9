package events

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"sync"
	"time"

	"github.com/nats-io/nats-server/v2/server"
	"github.com/nats-io/nats.go"

	"freehold.dev/freehold/api/meta"
)

const (
	// userKey is the consumer metadata key that holds the name of its owner.
	userKey          = "freehold.dev/user"
	maxUserConsumers = 100
	// maxAckPending and maxWaiting limit the state that the server keeps for a consumer.
	maxAckPending = 1000
	maxWaiting    = 16
	// minInterval is the shortest period of a timer that a client sets. The heartbeats of push
	// consumers are exempt: there are few of them, and the server requires 100 ms.
	minInterval = 500 * time.Millisecond
	// Push consumers need no requests, so their number and bits per second are limited instead.
	maxUserPushConsumers = 8
	maxPushRate          = 4 << 20
)

// apiRequest matches the permitted JetStream API requests. The groups are the request's name and,
// if its subject has one, the consumer.
var apiRequest = regexp.MustCompile(`^\$JS\.API\.(?:INFO|STREAM\.NAMES|` +
	`(STREAM\.(?:INFO|MSG\.GET)|CONSUMER\.(?:NAMES|LIST|INFO|DELETE|CREATE|DURABLE\.CREATE))\.` + meta.EventStream + `(?:\.([^.]+)(?:\..+)?)?)$`)

// consumerAPI makes JetStream API requests for clients, one at a time, and keeps them from using
// each other's consumers.
type consumerAPI struct {
	server *server.Server
	// serial keeps owners from changing between the check of a request and its effect. It also
	// guards conn, which is opened on demand.
	serial sync.Mutex
	conn   *nats.Conn

	mu     sync.RWMutex
	owners map[string]ownership // by consumer name; may include consumers that no longer exist
}

// ownership says whose limits a consumer counts toward, and whether it is a push consumer.
type ownership struct {
	user string
	push bool
}

// loadOwners reads the owners of the existing consumers.
func (a *consumerAPI) loadOwners() (map[string]ownership, error) {
	info, err := a.server.Jsz(&server.JSzOptions{Accounts: true, Streams: true, Consumer: true, Config: true})
	if err != nil {
		return nil, fmt.Errorf("list consumers: %w", err)
	}
	owners := map[string]ownership{}
	for _, account := range info.AccountDetails {
		for _, stream := range account.Streams {
			for _, c := range stream.Consumer {
				owners[c.Name] = ownership{user: c.Config.Metadata[userKey], push: c.Config.DeliverSubject != ""}
			}
		}
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.owners = owners
	return owners, nil
}

// permits reports whether caller may use a consumer. Anyone may ask for one that does not exist.
func (a *consumerAPI) permits(caller Caller, consumer string) bool {
	a.mu.RLock()
	defer a.mu.RUnlock()
	owner, exists := a.owners[consumer]
	return !exists || owner.user == caller.Name || caller.Admin
}

// known reports whether the owner of a consumer has been loaded.
func (a *consumerAPI) known(consumer string) bool {
	a.mu.RLock()
	defer a.mu.RUnlock()
	_, ok := a.owners[consumer]
	return ok
}

// serve executes m, which matches apiRequest, and returns the response, which may be a refusal.
func (a *consumerAPI) serve(ctx context.Context, caller Caller, m request) (response []byte, err error) {
	a.serial.Lock()
	defer a.serial.Unlock()
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if a.conn == nil || a.conn.IsClosed() {
		if a.conn, err = connectInProcess(a.server); err != nil {
			return nil, fmt.Errorf("connect to NATS: %w", err)
		}
	}
	if response, err = a.execute(ctx, caller, m); err != nil {
		return json.Marshal(server.ApiResponse{Error: &server.ApiError{Code: http.StatusForbidden, Description: err.Error()}})
	}
	return response, nil
}

func (a *consumerAPI) execute(ctx context.Context, caller Caller, m request) ([]byte, error) {
	match := apiRequest.FindStringSubmatch(m.subject)
	switch name, consumer := match[1], match[2]; name {
	case "STREAM.INFO":
		m.data = nil // the options add lists of unbounded length
	case "CONSUMER.LIST":
		return a.list(ctx, caller)
	case "CONSUMER.INFO", "CONSUMER.DELETE":
		if !a.permits(caller, consumer) {
			return nil, errNotOwner(consumer)
		}
	case "CONSUMER.CREATE", "CONSUMER.DURABLE.CREATE":
		return a.create(ctx, caller, consumer, m)
	}
	return a.request(ctx, m.subject, m.data)
}

func errNotOwner(consumer string) error {
	return fmt.Errorf("consumer %q belongs to another user", consumer)
}

// request sends an API request and waits for the response. It ignores the cancellation of ctx, because
// the next request must see the effect of this one.
func (a *consumerAPI) request(ctx context.Context, subject string, data []byte) ([]byte, error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), ioTimeout)
	defer cancel()
	response, err := a.conn.RequestWithContext(ctx, subject, data)
	if err != nil {
		return nil, err
	}
	return response.Data, nil
}

// list returns only the caller's own consumers, because their settings include inboxes.
func (a *consumerAPI) list(ctx context.Context, caller Caller) ([]byte, error) {
	owners, err := a.loadOwners()
	if err != nil {
		return nil, err
	}
	consumers := []json.RawMessage{}
	for name, owner := range owners {
		if owner.user != caller.Name {
			continue
		}
		info, err := a.request(ctx, fmt.Sprintf(server.JSApiConsumerInfoT, meta.EventStream, name), nil)
		if err != nil {
			return nil, err
		}
		consumers = append(consumers, info)
	}
	return json.Marshal(map[string]any{
		"type": server.JSApiConsumerListResponseType, "total": len(consumers), "offset": 0, "limit": maxUserConsumers, "consumers": consumers,
	})
}

// create creates or updates a consumer, and records its owner.
func (a *consumerAPI) create(ctx context.Context, caller Caller, name string, m request) ([]byte, error) {
	var req server.CreateConsumerRequest
	if err := json.Unmarshal(m.data, &req); err != nil {
		return nil, fmt.Errorf("invalid consumer: %w", err)
	}
	config := &req.Config
	if err := checkConsumer(config); err != nil {
		return nil, err
	}
	owners, err := a.loadOwners()
	if err != nil {
		return nil, err
	}
	owner := caller.Name
	var owned, pushing int // the caller's other consumers
	for existing, o := range owners {
		isTarget := existing == name || existing == config.Name || existing == config.Durable
		switch {
		case isTarget && !a.permits(caller, existing):
			return nil, errNotOwner(existing)
		case isTarget:
			owner = o.user // An admin's update keeps the owner.
		case o.user == caller.Name:
			owned++
			if o.push {
				pushing++
			}
		}
	}
	if owner == caller.Name && owned >= maxUserConsumers {
		return nil, fmt.Errorf("user %q has reached the limit of %d consumers; delete some", caller.Name, maxUserConsumers)
	}
	if config.DeliverSubject != "" {
		if pushing >= maxUserPushConsumers {
			return nil, fmt.Errorf("user %q has reached the limit of %d push consumers; use pull consumers", caller.Name, maxUserPushConsumers)
		}
		config.RateLimit = min(cmp.Or(config.RateLimit, maxPushRate), maxPushRate)
	}
	if config.Metadata == nil {
		config.Metadata = map[string]string{}
	}
	config.Metadata[userKey] = owner
	limitConsumer(config)
	data, err := json.Marshal(req)
	if err != nil {
		return nil, err
	}
	response, err := a.request(ctx, m.subject, data)
	if _, loadErr := a.loadOwners(); err == nil {
		err = loadErr
	}
	return response, err
}

// limitConsumer brings the settings of c within the limits. Some libraries exceed them by default, so
// that is not an error.
func limitConsumer(c *server.ConsumerConfig) {
	if c.AckPolicy != server.AckNone && (c.MaxAckPending < 0 || c.MaxAckPending > maxAckPending) {
		c.MaxAckPending = maxAckPending
	}
	if c.DeliverSubject == "" && (c.MaxWaiting <= 0 || c.MaxWaiting > maxWaiting) {
		c.MaxWaiting = maxWaiting
	}
	for _, d := range []*time.Duration{&c.AckWait, &c.InactiveThreshold, &c.PinnedTTL} {
		if *d > 0 {
			*d = max(*d, minInterval)
		}
	}
	for i, d := range c.BackOff {
		c.BackOff[i] = max(d, minInterval)
	}
}

func checkConsumer(c *server.ConsumerConfig) error {
	switch {
	case c.DeliverSubject != "" && !inbox.MatchString(c.DeliverSubject):
		return fmt.Errorf("deliver_subject %q must be an inbox, such as _INBOX.<random>", c.DeliverSubject)
	case c.Direct || c.Sourcing:
		return fmt.Errorf("consumers that feed other streams are not allowed on %q", meta.EventStream)
	case c.PauseUntil != nil:
		return errors.New("pause_until is not supported") // pull requests would pile up
	}
	return nil
}
