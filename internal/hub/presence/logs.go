package presence

import (
	"context"
	"crypto/rand"
	"slices"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/api"
	"freehold.dev/freehold/internal/kernel/rest"
)

const (
	// RequestLogs is the request kind that fetches a stream's log.
	RequestLogs = "logs"
	// responseTimeout is how long a node has to respond, in addition to the requested wait.
	responseTimeout = 10 * time.Second
	// maxLogRequests limits the outstanding requests per node.
	maxLogRequests = 32
)

type logRequest struct {
	node     *node
	request  agentv1.Request
	response chan agentv1.LogResponse
}

// Logs implements [api.Live].
func (r *Registry) Logs(ctx context.Context, name, stream string, q api.LogQuery) (agentv1.LogResponse, error) {
	req, err := r.enqueue(name, agentv1.Request{
		RequestID: rand.Text(), Kind: RequestLogs, StreamID: stream,
		After: q.After, Limit: q.Limit, WaitMS: q.Wait.Milliseconds(),
	})
	if err != nil {
		return agentv1.LogResponse{}, err
	}
	defer r.remove(req)
	select {
	case a := <-req.response:
		if a.Error != "" {
			return agentv1.LogResponse{}, api.ErrNoLog
		}
		return a, nil
	case <-time.After(responseTimeout + q.Wait):
		return agentv1.LogResponse{}, api.ErrNodeUnavailable
	case <-ctx.Done():
		return agentv1.LogResponse{}, context.Cause(ctx)
	}
}

// enqueue queues a request for the node's poll. It fails if the node has not polled recently.
func (r *Registry) enqueue(name string, request agentv1.Request) (*logRequest, error) {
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
	for _, q := range r.logRequests {
		if q.node == n {
			waiting++
		}
	}
	if waiting >= maxLogRequests {
		return nil, rest.TooMany(time.Second, "%d log requests are already pending for node %q; try again later", waiting, name)
	}
	q := &logRequest{node: n, request: request, response: make(chan agentv1.LogResponse, 1)}
	r.logRequests[request.RequestID] = q
	n.logRequests = append(n.logRequests, q)
	if n.poll != nil {
		n.poll.signal()
	}
	return q, nil
}

func (r *Registry) remove(q *logRequest) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.logRequests, q.request.RequestID)
	q.node.logRequests = slices.DeleteFunc(q.node.logRequests, func(o *logRequest) bool { return o == q })
}

// Respond delivers a node's response. It returns false if the node has no such pending request.
func (r *Registry) Respond(name, uid, requestID string, a agentv1.LogResponse) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	q := r.logRequests[requestID]
	if q == nil || q.node != r.nodes[name] || q.node.uid != uid {
		return false
	}
	delete(r.logRequests, requestID)
	q.response <- a
	return true
}
