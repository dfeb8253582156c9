package presence

import (
	"math"
	"testing"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
)

func TestProfile(t *testing.T) {
	for name, c := range map[string]struct {
		received  []float32 // in periods of 15 seconds
		rate, gap float64
	}{
		"steady":             {[]float32{150, 150, 150}, 10, 0},
		"idle":               {[]float32{0, 0}, 0, 30},
		"drained a backlog":  {[]float32{9e4, 9e4, 9e4, 150}, 10, 0},
		"draining a backlog": {[]float32{150, 150, 9e4, 9e4}, 10, 0},
		"drained, then idle": {[]float32{9e4, 0}, 0, 15},
		"bursts":             {[]float32{0, 0, 600, 0, 0, 0, 600, 0}, 10, 45},
		"one message":        {[]float32{1}, 0, 0},
	} {
		var periods []flowPeriod
		for _, n := range c.received {
			periods = append(periods, flowPeriod{seconds: 15, received: n})
		}
		if got := profile(periods); math.Abs(got.ReceivedPerSecond-c.rate) > 0.01 || got.GapSeconds != c.gap {
			t.Errorf("%s: profile = %+v, want rate %g and gap %g", name, got, c.rate, c.gap)
		}
	}
}

func TestTrafficAcrossRuns(t *testing.T) {
	r := newReporter(t)
	report := func(version string, uptime float64, delivered, failed int64, problem *hubv1.Failure) {
		r.after(15, agentv1.StreamReport{StreamID: "s", State: hubv1.StateRunning, ConfigVersion: version, Error: problem, Metrics: &hubv1.Metrics{
			UptimeSeconds: uptime, Flow: &hubv1.Flow{Received: delivered + failed, Delivered: delivered, Failed: failed},
		}})
	}
	want := func(when string, delivered, failed int64, measuring bool) {
		t.Helper()
		got := r.Traffic("n", "s")
		if got.Usual.Delivered != delivered || got.Usual.Failed != failed || got.MeasuringUntil.IsZero() == measuring {
			t.Fatalf("%s: traffic = %+v", when, got)
		}
	}
	report("cfg-1", 1000, 9000, 1000, nil)
	want("after the server's start", 9000, 1000, true)
	report("cfg-1", 1015, 9150, 1000, nil)
	want("after a heartbeat", 150, 0, false)
	report("cfg-1", 15, 150, 0, nil)
	want("after the engine's restart", 300, 0, false)
	report("cfg-1", 30, 200, 100, nil)
	report("cfg-1", 45, 200, 250, &hubv1.Failure{Class: hubv1.ClassTransient, Code: hubv1.CodeDisconnected})
	report("cfg-1", 60, 300, 300, nil)
	want("after an outage", 300, 0, false)
	report("cfg-2", 70, 700, 400, nil)
	want("with a new version", 700, 400, true)
}
