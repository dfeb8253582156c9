package presence

import (
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/api"
	"freehold.dev/freehold/internal/kernel/rest"
)

const (
	// responseTimeout is how long a node has to respond, in addition to the requested wait.
	responseTimeout = 10 * time.Second
	// maxRequests limits the outstanding requests per node.
	maxRequests = 32
)

type pendingRequest struct {
	node     *node
	request  agentv1.Request
	response chan agentv1.Response
}

// Logs implements [api.Live].
func (r *Registry) Logs(ctx context.Context, name, stream string, q api.LogQuery) (agentv1.Response, error) {
	response, err := r.Call(ctx, name, agentv1.Request{
		Kind: agentv1.RequestLogs, StreamID: stream, After: q.After, Limit: q.Limit, WaitMS: q.Wait.Milliseconds(),
	})
	if response.Error != "" {
		return agentv1.Response{}, api.ErrNoLog
	}
	return response, err
}

// Config asks a node for the config that it has accepted for a stream. The result is not verified.
func (r *Registry) Config(ctx context.Context, name, stream string) (*agentv1.ConfigContent, error) {
	response, err := r.Call(ctx, name, agentv1.Request{Kind: agentv1.RequestConfig, StreamID: stream})
	if err == nil && response.Config == nil {
		err = fmt.Errorf("the node cannot provide it: %.500q", response.Error)
	}
	return response.Config, err
}

// Call implements [api.Live]. The request travels in the response to the node's poll.
func (r *Registry) Call(ctx context.Context, name string, request agentv1.Request) (agentv1.Response, error) {
	request.RequestID = rand.Text()
	pending, err := r.enqueue(name, request)
	if err != nil {
		return agentv1.Response{}, err
	}
	defer r.remove(pending)
	select {
	case response := <-pending.response:
		return response, nil
	case <-time.After(responseTimeout + time.Duration(request.WaitMS)*time.Millisecond):
		if sent := r.remove(pending); sent {
			return agentv1.Response{}, api.ErrNoResponse
		}
		return agentv1.Response{}, api.ErrNodeUnavailable
	case <-ctx.Done():
		return agentv1.Response{}, context.Cause(ctx)
	}
}

// enqueue queues a request for the node's poll. It fails if the node has not polled recently.
func (r *Registry) enqueue(name string, request agentv1.Request) (*pendingRequest, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := r.nodes[name]
	if n == nil {
		return nil, api.ErrNodeUnavailable
	}
	polling := n.poll != nil || r.now().Sub(n.polled) < hub.OfflineAfter
	if !polling {
		return nil, api.ErrNodeUnavailable
	}
	waiting := 0
	for _, q := range r.requests {
		if q.node == n {
			waiting++
		}
	}
	if waiting >= maxRequests {
		return nil, rest.TooMany(time.Second, "%d requests are already pending for node %q; try again later", waiting, name)
	}
	q := &pendingRequest{node: n, request: request, response: make(chan agentv1.Response, 1)}
	r.requests[request.RequestID] = q
	n.requests = append(n.requests, q)
	if n.poll != nil {
		n.poll.signal()
	}
	return q, nil
}

// remove withdraws a request, and reports whether a poll had already taken it.
func (r *Registry) remove(q *pendingRequest) (sent bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.requests, q.request.RequestID)
	sent = !slices.Contains(q.node.requests, q)
	q.node.requests = slices.DeleteFunc(q.node.requests, func(o *pendingRequest) bool { return o == q })
	return sent
}

// Respond delivers a node's response. It returns false if the node has no such pending request.
func (r *Registry) Respond(name, uid, requestID string, a agentv1.Response) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	q := r.requests[requestID]
	if q == nil || q.node != r.nodes[name] || q.node.uid != uid {
		return false
	}
	delete(r.requests, requestID)
	q.response <- a
	return true
}
