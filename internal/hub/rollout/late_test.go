package rollout

import (
	"testing"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

func TestLostLateNodeHalts(t *testing.T) {
	for _, passesFirst := range []bool{false, true} {
		withStable(t, "a", func(fx *fixture) {
			fx.edit("r", func(s *hubv1.RolloutSpec) { s.State, s.MaxUnavailable = hubv1.RolloutStatePaused, "1" })
			for _, name := range []string{"b", "c", "d"} {
				fx.join(name)
			}
			fx.edit("r", state(hubv1.RolloutStateRunning))
			want := "11--"
			if passesFirst {
				fx.wave()
				want = "111-"
			}
			fx.agent("b").setOnline(false)
			fx.complete()
			fx.expect("r", hubv1.RolloutCompleted, "halted at node b", "node_lost")
			fx.desired(want)
			fx.edit("r", accept)
			fx.complete()
			fx.desired("1111")
			fx.conditions("r", "Ready")
		})
	}
}

func TestLateNodesAreComparedAfterIdleCanary(t *testing.T) {
	for name, c := range map[string]struct {
		after            load
		message, desired string
	}{
		"no input": {load{}, "(throughput_dropped)", "211"},
		"errors":   {load{delivered: 15, failed: 5}, "freehold rollout retry r", "211"},
		"stalls":   {load{outage: true}, "halted at node b: output: connection refused", "211"},
		"good":     {load{delivered: 20}, "runs on 3 of 3", "222"},
	} {
		t.Run(name, func(t *testing.T) {
			l := loads{v1: {delivered: 20}, v2: c.after, "a" + v1: {}, "a" + v2: {}}
			withTraffic(t, l, func(fx *fixture) {
				fx.edit("r", func(s *hubv1.RolloutSpec) { s.ConfigVersion, s.Selector, s.MaxUnavailable = v2, "name=a", "1" })
				fx.flow(time.Minute, l)
				fx.conditions("r", "Ready")
				fx.edit("r", selector(""))
				fx.flow(5*time.Minute, l)
				fx.expect("r", hubv1.RolloutCompleted, c.message)
				fx.desired(c.desired)
				l[v2] = l[v1]
				fx.edit("r", retry)
				fx.flow(2*time.Minute, l)
				fx.expect("r", hubv1.RolloutCompleted, "runs on 3 of 3")
			})
		})
	}
}
