package hub

import (
	"testing"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/test/fleet"
)

// BenchmarkRollout updates one stream on every node in one wave without soak time, from the request
// until the rollout is ready. The baseline makes the same change with one request for each node.
func BenchmarkRollout(b *testing.B) {
	for b.Loop() {
		fx := newFixture(b, fleet.Options{Nodes: *nodes})
		putEach := func(config string) {
			if err := fleet.Each(*nodes, writers, func(i int) error { return fx.put(i, 0, config) }); err != nil {
				b.Fatal(err)
			}
			fx.converge()
		}
		putEach(fx.configs[1])
		direct := fx.measure(func() { putEach(fx.configs[0]) })
		rollouts := client.Rollouts(fx.server.Admin(fx.ctx))
		rollout := fx.measure(func() { fx.rollOut(rollouts, fx.configs[1]) })

		b.ReportMetric(rollout.wall.Seconds(), "rollout-s")
		b.ReportMetric(direct.wall.Seconds(), "direct-s")
		b.ReportMetric(float64(rollout.wall)/float64(direct.wall), "x-direct")
		b.ReportMetric(float64(rollout.server.Microseconds())/float64(*nodes), "rollout-server-cpu-µs")
		b.ReportMetric(float64(direct.server.Microseconds())/float64(*nodes), "direct-server-cpu-µs")
		b.ReportMetric(0, "ns/op")
		fx.stop()
	}
}

func (fx *fixture) rollOut(rollouts client.Collection[hubv1.RolloutSpec, hubv1.RolloutStatus], config string) {
	name := streamName(0)
	_, err := rollouts.Create(fx.ctx, &hubv1.Rollout{
		Metadata: meta.Metadata{Name: name},
		Spec:     hubv1.RolloutSpec{ConfigVersion: config, Canary: "0", MaxUnavailable: "100%", SoakSeconds: new(0)},
	})
	if err != nil {
		fx.b.Fatal(err)
	}
	for e, err := range rollouts.Watch(fx.ctx, client.WatchOptions{Name: name}) {
		switch s := e.Object.Status; {
		case err != nil || s.Failure != nil:
			fx.b.Fatal(err, s.Message, fx.fleet.Faults())
		case s.Phase == hubv1.RolloutCompleted && s.Nodes.Updated == *nodes:
			return
		}
	}
}
