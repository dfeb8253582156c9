package api_test

import (
	"fmt"
	"net/http"
	"sync/atomic"
	"testing"
)

// BenchmarkSetDesiredState measures PUT desired-state with 32 concurrent callers per CPU.
func BenchmarkSetDesiredState(b *testing.B) {
	fx := newFixture(b)
	http.DefaultTransport.(*http.Transport).MaxIdleConnsPerHost = 128
	const nodes = 100
	for i := range nodes {
		fx.node(fmt.Sprintf("node-%d", i))
	}
	body := object{"state": "running", "config_version": fx.config("command: one")}
	var n atomic.Int64
	b.SetParallelism(32)
	b.ResetTimer()
	b.RunParallel(func(pb *testing.PB) {
		for pb.Next() {
			i := n.Add(1)
			path := fmt.Sprintf("/nodes/node-%d/streams/s%d/desired-state", i%nodes, i/nodes%10)
			fx.put(path, body, "Idempotency-Key", fmt.Sprint(i)).Want(202)
		}
	})
	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "mutations/s")
}

// BenchmarkListOperations lists one page of a node's operations out of 10,000.
func BenchmarkListOperations(b *testing.B) {
	fx := newFixture(b)
	for i := range 10 {
		fx.node(fmt.Sprintf("node-%d", i))
	}
	cfg := fx.config("command: one")
	for i := range 10_000 {
		fx.run(fmt.Sprintf("node-%d", i%10), fmt.Sprintf("s%d", i/10%10), cfg)
	}
	b.ResetTimer()
	for b.Loop() {
		fx.get("/operations?node_id=node-3").Want(200)
	}
}
