package rollout

import (
	"strings"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
)

func figures(seconds float64, delivered, filtered, failed int64) hubv1.FlowFigures {
	received := delivered + filtered + failed
	return hubv1.FlowFigures{
		Seconds: seconds, Received: received, Delivered: delivered, Filtered: filtered, Failed: failed, ReceivedPerSecond: float64(received) / seconds,
	}
}

func TestVerdict(t *testing.T) {
	clean := hub.TrafficProfile{FlowFigures: figures(600, 6000, 0, 0)}
	dirty := hub.TrafficProfile{FlowFigures: figures(600, 5400, 0, 600)}
	sparse := hub.TrafficProfile{FlowFigures: figures(600, 20, 0, 0), GapSeconds: 60}
	bursty := hub.TrafficProfile{FlowFigures: clean.FlowFigures, GapSeconds: 60}
	merging := clean
	merging.Received *= 10
	idle := clean
	idle.ReceivedPerSecond = 0
	for want, cases := range map[hubv1.Verdict]map[string]comparison{
		hubv1.VerdictPassed: {
			"the same":        {before: clean, after: figures(10, 100, 0, 0)},
			"as dirty":        {before: dirty, after: figures(20, 176, 0, 24)},
			"a quieter share": {before: clean, after: figures(30, 90, 0, 0)},
			"a slower job":    {before: clean, after: figures(600, 100, 0, 0), final: true},
			"allowed errors":  {before: clean, after: figures(20, 190, 0, 10), RolloutAnalysis: hubv1.RolloutAnalysis{MaxErrorIncreasePercent: 5}},
			"an allowed drop": {before: clean, after: figures(10, 0, 100, 0), RolloutAnalysis: hubv1.RolloutAnalysis{MinThroughputPercent: new(0)}},
		},
		hubv1.VerdictPending: {
			"few messages":    {before: clean, after: figures(3, 30, 0, 0)},
			"only a backlog":  {before: clean, after: figures(4, 200, 0, 0), quietSeconds: 3},
			"connecting":      {before: clean, after: figures(10, 0, 0, 0)},
			"between bursts":  {before: bursty, after: figures(70, 0, 0, 0)},
			"perhaps dirtier": {before: dirty, after: figures(20, 170, 0, 30)},
			"filling a batch": {before: clean, after: hubv1.FlowFigures{Seconds: 60, Received: 600}},
			"a late start":    {before: clean, after: figures(20, 30, 0, 0)},
			"buffered":        {before: clean, after: hubv1.FlowFigures{Seconds: 10, Received: 100, Filtered: 50}},
			"batched backlog": {before: clean, after: figures(10, 0, 500, 0), inFlight: 500},
			"first failures":  {after: figures(4, 38, 0, 2)},
		},
		hubv1.VerdictInconclusive: {
			"no baseline":     {after: figures(3, 30, 0, 0)},
			"idle":            {before: idle, after: figures(3, 0, 0, 0)},
			"sparse":          {before: sparse, after: figures(180, 0, 0, 0)},
			"one bad message": {before: clean, after: figures(180, 1799, 0, 1)},
		},
		hubv1.VerdictErrorsIncreased: {
			"all fail":           {before: clean, after: figures(1, 0, 0, 10)},
			"a modest rise":      {before: clean, after: figures(6, 57, 0, 3)},
			"dirtier":            {before: dirty, after: figures(60, 480, 0, 120)},
			"sparse and failing": {before: sparse, after: figures(180, 0, 0, 2)},
			"a failing job":      {before: idle, after: figures(1, 9, 0, 1), final: true},
			"a fix that is none": {before: hub.TrafficProfile{FlowFigures: figures(60, 0, 0, 600)}, after: figures(3, 0, 0, 30)},
		},
		hubv1.VerdictThroughputDropped: {
			"no input":         {before: clean, after: figures(20, 0, 0, 0)},
			"after a warm-up":  {before: clean, after: figures(60, 0, 0, 0), RolloutAnalysis: hubv1.RolloutAnalysis{WarmUpSeconds: 60}},
			"a tenth":          {before: clean, after: figures(40, 40, 0, 0)},
			"merged, filtered": {before: merging, after: hubv1.FlowFigures{Seconds: 2, Received: 200, Filtered: 20}},
			"missed bursts":    {before: bursty, after: figures(120, 0, 0, 0)},
			"all filtered":     {before: clean, after: figures(2, 0, 20, 0)},
			"sparse, filtered": {before: sparse, after: figures(180, 0, 6, 0)},
			"nothing finishes": {before: clean, after: hubv1.FlowFigures{Seconds: 180, Received: 1800}},
		},
	} {
		for name, c := range cases {
			if got, why := c.verdict(); got != want {
				t.Errorf("%s: verdict = %s (%s), want %s", name, got, why, want)
			}
		}
	}
}

// load is what a version does in each period of five seconds.
type load struct {
	delivered, filtered, failed int64
	// batched messages stay in flight until a period delivers any.
	batched int64
	// outage means that the stream has a disk buffer and its sink is down.
	outage bool
	// handled means that the failed messages become dead letters.
	handled bool
}

// loads is keyed by version or, to single out a node, by its name followed by the version.
type loads map[string]load

// flow lets the agents apply their commands and report metrics for the duration d.
func (fx *fixture) flow(d time.Duration, loads loads) {
	fx.t.Helper()
	const period = 5 * time.Second
	for range d / period {
		for _, a := range fx.agents {
			if a.poll() {
				a.periods, a.flow = 0, hubv1.Flow{}
			}
			if a.command.Generation == 0 {
				continue
			}
			l, ok := loads[a.name+a.command.ConfigVersion]
			if !ok {
				l = loads[a.command.ConfigVersion]
			}
			a.periods++
			a.flow.Delivered += l.delivered
			a.flow.Filtered += l.filtered
			a.flow.Failed += l.failed
			a.flow.InFlight += l.batched
			if l.delivered > 0 {
				a.flow.Delivered += a.flow.InFlight
				a.flow.InFlight = 0
			}
			a.flow.Received = a.flow.Finished() + a.flow.InFlight
			s := agentv1.StreamReport{
				StreamID: stream, State: a.command.State, Generation: a.command.Generation, ConfigVersion: a.command.ConfigVersion,
				CompletedActions: strings.Fields(a.command.ActionID),
				Metrics:          &hubv1.Metrics{UptimeSeconds: float64(a.periods) * period.Seconds(), Flow: new(a.flow)},
			}
			switch {
			case l.outage && a.periods <= 2: // not reported yet
			case l.outage:
				s.Error, s.Metrics.Backlog.Buffer.LimitBytes = refused, 1<<20
			case l.failed > 0 && !l.handled && a.periods > 2:
				s.Error = &hubv1.Failure{Class: hubv1.ClassTransient, Code: hubv1.CodeMessagesFailing, Message: "mapping failed"}
			default:
				a.healthy = a.command.ConfigVersion
			}
			s.HealthyConfigVersion = a.healthy
			a.report(agentv1.Report{
				Streams:  []agentv1.StreamReport{s},
				Attempts: []agentv1.AttemptReport{{AttemptID: a.command.AttemptID, State: hubv1.AttemptSucceeded}},
			})
		}
		fx.pass(period)
	}
}

// withTraffic runs test after three nodes have run v1 for a while, under a rollout without a soak.
func withTraffic(t *testing.T, l loads, test func(*fixture)) {
	withFleet(t, "abc", func(fx *fixture) {
		fx.create("r", v1, func(s *hubv1.RolloutSpec) { s.SoakSeconds = new(0) })
		fx.flow(time.Minute, l)
		if l[v1].failed > 0 && !l[v1].handled {
			fx.expect("r", hubv1.RolloutProgressing, "halted at node a: mapping failed (no_baseline)")
			fx.edit("r", accept)
		}
		fx.flow(time.Minute, l)
		fx.conditions("r", "Ready")
		test(fx)
	})
}

func (fx *fixture) restartServer() {
	fx.stop()
	fx.start()
}

func TestMoreErrorsRollBack(t *testing.T) {
	for name, l := range map[string]loads{
		"all":     {v1: {delivered: 20}, v2: {failed: 20}},
		"some":    {v1: {delivered: 20}, v2: {delivered: 19, failed: 1}},
		"dirtier": {v1: {delivered: 19, failed: 1}, v2: {delivered: 15, failed: 5}},
	} {
		t.Run(name, func(t *testing.T) {
			withTraffic(t, l, func(fx *fixture) {
				fx.edit("r", version(v2))
				fx.restartServer()
				fx.flow(time.Minute, l)
				s := fx.expect("r", hubv1.RolloutRolledBack, "errors_increased")
				fx.generations("311")
				if c := s.Comparisons; len(c) != 1 || c[0].After.Failed == 0 || c[0].Before.Delivered == 0 {
					t.Errorf("comparisons = %+v", c)
				}
			})
		})
	}
}

func TestLessThroughputHalts(t *testing.T) {
	for name, after := range map[string]load{"no input": {}, "all filtered": {filtered: 20}} {
		t.Run(name, func(t *testing.T) {
			l := loads{v1: {delivered: 20}, v2: after, "a" + v1: {}, "a" + v2: {}}
			withTraffic(t, l, func(fx *fixture) {
				fx.restartServer()
				fx.flow(5*time.Second, l)
				fx.edit("r", version(v2))
				fx.expect("r", hubv1.RolloutProgressing, "measuring the traffic on node b")
				fx.flow(time.Minute, l)
				fx.restartServer()
				fx.flow(4*time.Minute, l)
				s := fx.expect("r", hubv1.RolloutProgressing, "halted at node b", "freehold rollout accept r")
				fx.desired("111")
				if c := s.Comparisons; len(c) != 1 || c[0].Verdict != hubv1.VerdictThroughputDropped {
					t.Errorf("comparisons = %+v", c)
				}
				if n := fx.controlled.updates.Load(); n > 0 {
					t.Errorf("%d writes while halted", n)
				}
				fx.edit("r", accept)
				fx.flow(time.Minute, l)
				fx.conditions("r", "Ready")
			})
		})
	}
}

func TestIdleCanaryProvesNothing(t *testing.T) {
	l := loads{"a" + v1: {}}
	withTraffic(t, l, func(fx *fixture) {
		fx.edit("r", func(s *hubv1.RolloutSpec) { s.ConfigVersion, s.SoakSeconds = v2, new(600) })
		l[v1] = load{delivered: 20}
		fx.flow(11*time.Minute, l)
		fx.expect("r", hubv1.RolloutProgressing, "halted at node b")
		fx.desired("111")
		fx.generations("331")
	})
}

func TestDirtyDataCompletes(t *testing.T) {
	l := loads{v1: {delivered: 18, failed: 2}, v2: {delivered: 18, failed: 2}}
	withTraffic(t, l, func(fx *fixture) {
		for _, change := range []func(*hubv1.RolloutSpec){version(v2), restart} {
			fx.edit("r", change)
			fx.flow(time.Minute, l)
			fx.conditions("r", "Ready")
		}
		fx.generations("333")
		fx.join("d")
		fx.flow(time.Minute, l)
		fx.expect("r", hubv1.RolloutCompleted, "4 of 4 nodes; some messages fail")
		l[v2] = load{failed: 20}
		fx.flow(45*time.Second, l)
		fx.conditions("r", "Stalled")
	})
}

func TestFailuresThatAreNoLongerHandledRollBack(t *testing.T) {
	l := loads{v1: {delivered: 180, failed: 20, handled: true}, v2: {delivered: 180, failed: 20}}
	withTraffic(t, l, func(fx *fixture) {
		fx.edit("r", version(v2))
		fx.flow(time.Minute, l)
		fx.expect("r", hubv1.RolloutRolledBack, "messages_failing")
		fx.generations("311")
	})
}

func TestDisabledAnalysis(t *testing.T) {
	l := loads{v1: {delivered: 20}}
	withTraffic(t, l, func(fx *fixture) {
		fx.edit("r", func(s *hubv1.RolloutSpec) { s.ConfigVersion, s.Analysis.Disabled = v2, true })
		fx.flow(10*time.Second, l)
		fx.conditions("r", "Ready")
	})
}

func TestUpdateDuringOutage(t *testing.T) {
	up := loads{v1: {delivered: 20}, v2: {delivered: 20}}
	down := loads{v1: {outage: true, failed: 5}, v2: {outage: true, failed: 5}}
	for _, accepted := range []bool{false, true} {
		withTraffic(t, up, func(fx *fixture) {
			fx.flow(time.Minute, down)
			fx.edit("r", version(v2))
			fx.flow(11*time.Minute, down)
			fx.expect("r", hubv1.RolloutProgressing, "halted at node a", "(outage)")
			fx.desired("211")
			if accepted {
				fx.edit("r", accept)
				fx.flow(time.Minute, down)
				fx.expect("r", hubv1.RolloutCompleted, "connection refused")
			}
			fx.agent("a").run(nil)
			fx.flow(time.Minute, up)
			fx.conditions("r", "Ready")
			fx.desired("222")
		})
	}
}

func TestWaitForMessagesAfterOutageEnds(t *testing.T) {
	down := loads{v1: {outage: true, failed: 5}, v2: {outage: true, failed: 5}}
	stuck := loads{v1: {delivered: 20}, v2: {batched: 20}}
	withTraffic(t, stuck, func(fx *fixture) {
		fx.flow(time.Minute, down)
		fx.edit("r", func(s *hubv1.RolloutSpec) { s.ConfigVersion, s.Analysis.MaxWaitSeconds = v2, 30 })
		fx.flow(time.Minute, down)
		fx.flow(20*time.Second, stuck)
		fx.expect("r", hubv1.RolloutProgressing, "waiting up to 30s for enough messages")
		fx.flow(20*time.Second, stuck)
		fx.expect("r", hubv1.RolloutProgressing, "halted at node a: it delivered 0 of")
	})
}

func TestVerdictWithoutTraffic(t *testing.T) {
	for name, before := range map[string]hubv1.FlowFigures{
		"no baseline": {}, "idle": {Seconds: 600, Received: 20, Delivered: 20}, "sparse": figures(600, 20, 0, 0),
	} {
		for received := range int64(2) {
			c := comparison{before: hub.TrafficProfile{FlowFigures: before}, after: figures(180, received, 0, 0)}
			got, why := c.verdict()
			if got != hubv1.VerdictInconclusive || strings.Contains(why, "no traffic to judge by") != (received == 0) {
				t.Errorf("%s, %d received: verdict = %s (%s)", name, received, got, why)
			}
		}
	}
}

func TestWarmUpAllowsASlowStart(t *testing.T) {
	silent := loads{v1: {delivered: 20}}
	withTraffic(t, silent, func(fx *fixture) {
		fx.edit("r", version(v2))
		fx.flow(30*time.Second, silent)
		fx.expect("r", hubv1.RolloutProgressing, "more than 20s to start, raise spec.analysis.warmUpSeconds", "freehold rollout retry r")
		fx.edit("r", func(s *hubv1.RolloutSpec) { s.Analysis.WarmUpSeconds, s.Retries = 240, 1 })
		fx.flow(230*time.Second, silent) // longer than the default of maxWaitSeconds
		fx.expect("r", hubv1.RolloutProgressing, "for enough messages")
		fx.flow(3*time.Minute, loads{v1: {delivered: 20}, v2: {delivered: 20}})
		fx.conditions("r", "Ready")
		fx.desired("222")
	})
}
