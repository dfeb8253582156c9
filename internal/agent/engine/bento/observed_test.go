package bento_test

import (
	"context"
	"slices"
	"strings"
	"sync"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/testkit/wait"
)

// observed is a run and the health that it has reported.
type observed struct {
	engine.Run
	node *node

	mu      sync.Mutex
	current engine.Health
	// recoveries counts the problems that have cleared.
	recoveries int
}

func (n *node) observe(content string) *observed {
	n.t.Helper()
	o := &observed{node: n}
	spec := n.spec(content)
	spec.Health = func(h engine.Health) {
		o.mu.Lock()
		defer o.mu.Unlock()
		if o.current.Problem != nil && h.Problem == nil {
			o.recoveries++
		}
		o.current = h
	}
	var err error
	if o.Run, err = n.engine.Start(n.t.Context(), spec); err != nil {
		n.t.Fatal(err)
	}
	n.t.Cleanup(func() {
		ctx, cancel := context.WithCancel(context.Background())
		cancel()
		_ = o.Stop(ctx)
	})
	return o
}

func (o *observed) health() (h engine.Health, recoveries int) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.current, o.recoveries
}

func (o *observed) await(what string, ok func(engine.Health) bool) engine.Health {
	o.node.t.Helper()
	var h engine.Health
	wait.Until(o.node.t, what, func() (any, bool) {
		select {
		case <-o.Done():
			if f := o.Err(); f != nil {
				o.node.t.Fatalf("the stream failed while waiting for %s: %+v", what, f)
			}
		default:
		}
		h, _ = o.health()
		m := o.Metrics()
		return []any{h, m, *m.Flow}, ok(h)
	})
	return h
}

func (o *observed) problem() hubv1.Failure {
	o.node.t.Helper()
	return *o.await("a problem", func(h engine.Health) bool { return h.Problem != nil }).Problem
}

func (o *observed) recovered() {
	o.node.t.Helper()
	o.await("the problem clears", func(h engine.Health) bool { return h.Problem == nil })
}

// component returns the health of the component at path, or the zero value.
func (o *observed) component(path string) hubv1.ComponentHealth {
	all := o.Metrics().Components
	if i := slices.IndexFunc(all, func(c hubv1.ComponentHealth) bool { return c.Path == path }); i >= 0 {
		return all[i]
	}
	return hubv1.ComponentHealth{}
}

// awaitProblem waits for a problem whose code and message, joined with a space, start with prefix.
func (o *observed) awaitProblem(prefix string) hubv1.Failure {
	o.node.t.Helper()
	return *o.await("the problem "+prefix, func(h engine.Health) bool {
		return h.Problem != nil && strings.HasPrefix(h.Problem.Code+" "+h.Problem.Message, prefix)
	}).Problem
}

func (o *observed) awaitMetrics(what string, ok func(hubv1.Metrics) bool) {
	o.node.t.Helper()
	o.await(what, func(engine.Health) bool { return ok(o.Metrics()) })
}
