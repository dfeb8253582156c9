//go:build integration

package atlas

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/google/go-cmp/cmp"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/testkit/wait"
)

// The label "value" of these objects is a register. Every replica serves the tenant, and only the
// leader serves the node.
const tenantRegister, nodeRegister = "/api/v1/tenants/register", "/api/v1/nodes/register"

// access writes a value to a register, or reads it if the value is empty.
type access struct{ register, value string }

// change is a version of the tenant register.
type change struct {
	Revision int64
	Value    string
}

// history is what concurrent clients and a watch have seen of the registers.
type history struct {
	*installation
	began   time.Time
	first   int64
	stop    func()
	clients sync.WaitGroup

	mu         sync.Mutex
	operations []porcupine.Operation
	watched    []change
}

type labeled struct {
	Metadata meta.Metadata
	Labels   map[string]string
}

func (o labeled) change() change {
	revision, _ := strconv.ParseInt(fmt.Sprint(o.Metadata.ResourceVersion), 10, 64)
	return change{revision, o.Metadata.Labels["value"] + o.Labels["value"]}
}

func (in *installation) recordHistory() *history {
	var tenant labeled
	in.must(in.call(in.url, "POST", "/api/v1/tenants", `{"metadata":{"name":"register"},"spec":{"kubernetesVersion":"1.35.0"}}`, &tenant))
	in.must(in.call(in.url, "POST", "/api/v1/nodes", `{"node_id":"register"}`, nil))
	h := &history{installation: in, began: time.Now(), first: tenant.change().Revision}
	ctx, stop := context.WithCancel(in.Context())
	h.stop = stop
	in.Cleanup(h.clients.Wait)
	for id := range 4 {
		h.clients.Go(func() { h.runClient(ctx, id, []string{tenantRegister, nodeRegister}[id%2]) })
	}
	var watcher sync.WaitGroup
	in.Cleanup(watcher.Wait)
	watcher.Go(func() {
		// The watch moves to the next replica every two seconds.
		for i, since := 0, h.first; pause(in.Context(), 50*time.Millisecond); i++ {
			ctx, cancel := context.WithTimeout(in.Context(), 2*time.Second)
			h.watch(ctx, in.replicas[i%len(in.replicas)].url, since, func(c change) bool {
				h.mu.Lock()
				defer h.mu.Unlock()
				h.watched, since = append(h.watched, c), c.Revision
				return true
			})
			cancel()
		}
	})
	return h
}

// pause paces a client. It reports false once ctx is done.
func pause(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return true
	}
}

func (h *history) runClient(ctx context.Context, id int, register string) {
	for n := 0; pause(ctx, time.Duration(rand.N(200))*time.Millisecond); n++ {
		input, method, body := access{register: register}, "GET", ""
		if rand.N(2) == 0 {
			input.value = fmt.Sprint(id, "-", n)
			if method, body = "PATCH", `{"labels":{"value":"`+input.value+`"}}`; register == tenantRegister {
				body = `{"metadata":` + body + `}`
			}
		}
		var got labeled
		op := porcupine.Operation{ClientId: id, Input: input, Call: int64(time.Since(h.began))}
		err := h.call(h.url, method, register, body, &got)
		op.Return, op.Output = int64(time.Since(h.began)), got.change().Value
		if status, ok := errors.AsType[*statusError](err); ok && status.code <= http.StatusInternalServerError {
			h.Errorf("%s %s: %v", method, register, err)
		}
		if err != nil {
			op.Return = math.MaxInt64 // it may take effect at any time
		}
		if err == nil || input.value != "" {
			h.mu.Lock()
			h.operations = append(h.operations, op)
			h.mu.Unlock()
		}
	}
}

// watch calls f for the changes of the tenant register, until f returns false or the watch ends.
func (h *history) watch(ctx context.Context, base string, since int64, f func(change) bool) {
	body, err := h.open(ctx, base, "GET", fmt.Sprint(tenantRegister, "/events?watch=true&resourceVersion=", since), "")
	if err != nil {
		return
	}
	defer body.Close()
	for events := json.NewDecoder(body); ; {
		var event struct{ Object labeled }
		if events.Decode(&event) != nil || !f(event.Object.change()) {
			return
		}
	}
}

// verify stops the clients, and compares what they, the watch and NATS have seen with the change log.
func (h *history) verify() {
	h.stop()
	h.clients.Wait()
	var last labeled
	h.must(h.call(h.url, "PATCH", tenantRegister, `{"metadata":{"annotations":{"last":"true"}}}`, &last))
	end := last.change().Revision
	var log []change
	ctx, cancel := context.WithTimeout(h.Context(), wait.Timeout)
	defer cancel()
	h.watch(ctx, h.url, h.first, func(c change) bool { log = append(log, c); return c.Revision < end })

	wait.Until(h, "the watch catches up", func() (int, bool) {
		h.mu.Lock()
		defer h.mu.Unlock()
		return len(h.watched), len(h.watched) > 0 && h.watched[len(h.watched)-1].Revision >= end
	})
	h.mu.Lock()
	defer h.mu.Unlock()
	if diff := cmp.Diff(log, slices.DeleteFunc(slices.Clone(h.watched), func(c change) bool { return c.Revision > end })); diff != "" {
		h.Errorf("the moving watch differs from the change log:\n%s", diff)
	}
	revisions := []int64{h.first}
	for _, c := range log {
		revisions = append(revisions, c.Revision)
	}
	if diff := cmp.Diff(revisions, h.published(end)); diff != "" {
		h.Errorf("the NATS stream differs from the change log:\n%s", diff)
	}

	// A write that failed and was never seen is equivalent to none. Omitting it keeps the search small.
	seen, failed := map[any]bool{}, 0
	for _, op := range h.operations {
		seen[op.Output] = true
	}
	operations := slices.DeleteFunc(slices.Clone(h.operations), func(op porcupine.Operation) bool {
		input := op.Input.(access)
		if op.Return == math.MaxInt64 {
			failed++
			return !seen[input.value]
		}
		if input.register == tenantRegister && input.value != "" && !slices.ContainsFunc(log, func(c change) bool { return c.Value == input.value }) {
			h.Errorf("the acknowledged write of %s was lost", input.value)
		}
		return false
	})
	model := porcupine.Model{
		Init: func() any { return [2]string{} },
		Step: func(state, in, output any) (bool, any) {
			values, input := state.([2]string), in.(access)
			i := slices.Index([]string{tenantRegister, nodeRegister}, input.register)
			if input.value == "" {
				return output == values[i], values
			}
			values[i] = input.value
			return true, values
		},
	}
	if result := porcupine.CheckOperationsTimeout(model, operations, wait.Timeout); result != porcupine.Ok {
		h.Errorf("the history of %d operations is not linearizable: %s", len(operations), result)
	}
	h.Logf("checked %d operations and %d changes; %d writes failed", len(operations), len(log), failed)
}

// published returns the revisions of the tenant register in the NATS stream, up to end.
func (h *history) published(end int64) (revisions []int64) {
	nc, err := nats.Connect(h.natsURL())
	h.must(err)
	defer nc.Close()
	js, err := jetstream.New(nc)
	h.must(err)
	consumer, err := js.OrderedConsumer(h.Context(), meta.EventStream, jetstream.OrderedConsumerConfig{FilterSubjects: []string{meta.EventStream + ".tenant._.register"}})
	h.must(err)
	messages, err := consumer.Messages()
	h.must(err)
	defer messages.Stop()
	for c := (meta.Change{}); c.Revision < end; {
		m, err := messages.Next(jetstream.NextMaxWait(wait.Timeout))
		h.must(err)
		h.must(json.Unmarshal(m.Data(), &c))
		revisions = append(revisions, c.Revision)
	}
	return revisions
}
