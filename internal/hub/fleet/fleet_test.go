package fleet

import (
	"testing"
	"time"

	"k8s.io/apimachinery/pkg/labels"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
)

func TestAgentLabelsNeverGainAValue(t *testing.T) {
	for _, tc := range []struct {
		selectors             []string // in order of precedence
		operator, agent, want string
	}{
		{[]string{"site=a"}, "site=a", "", "site=a"},
		{[]string{"site=a"}, "site=a", "site=b", "site=a"},
		{[]string{"site=a"}, "", "site=a", ""},
		{[]string{"site"}, "", "site=a", ""},
		{[]string{"site=a,db"}, "site=a", "db=1", ""},
		{[]string{"tier!=lab"}, "tier=lab", "tier=prod", ""},
		{[]string{"tier!=lab"}, "", "tier=lab", ""},
		{[]string{"site=a", "db"}, "db=1", "site=a", "db"},
		{[]string{"!old", "db"}, "db=1", "", "!old"},
		{[]string{"!old", "db"}, "db=1", "old=1", ""},
	} {
		var c catalog
		for _, selector := range tc.selectors {
			stored := &storedValue{Spec: hubv1.FleetValueSpec{Name: "password", Selector: selector}}
			stored.Name = selector
			e, err := newEntry(hubv1.KindSecret, stored)
			if err != nil {
				t.Fatal(err)
			}
			c.entries = append(c.entries, e)
		}
		var n hub.Node
		n.Labels, _ = labels.ConvertSelectorToLabelsMap(tc.operator)
		n.Status.AgentLabels, _ = labels.ConvertSelectorToLabelsMap(tc.agent)
		got := ""
		for _, w := range c.selectFor(&n).wanted() {
			got += w.Object
		}
		if got != tc.want {
			t.Errorf("%+v: got %q", tc, got)
		}
	}
}

func TestPlan(t *testing.T) {
	version := func(object, version string, at int64) []agentv1.ValueInfo {
		return []agentv1.ValueInfo{{Object: object, Version: version, SetAt: time.Unix(at, 0)}}
	}
	for name, tc := range map[string]struct {
		wanted                []agentv1.ValueInfo
		sent                  string
		set, remove, diverged int
	}{
		"current":                 {wanted: version("a", "held", 2)},
		"rotated":                 {wanted: version("a", "new", 3), sent: "held", set: 1},
		"an older object applies": {wanted: version("b", "old", 1), sent: "held", set: 1},
		"deleted":                 {sent: "held", remove: 1},
		"restored, older":         {wanted: version("a", "old", 1), sent: "old", diverged: 1},
		"restored, missing":       {diverged: 1},
		"restored, set again":     {wanted: version("a", "new", 3), set: 1},
		"restored, another set":   {wanted: version("b", "new", 3), diverged: 1},
	} {
		p := planFor(tc.wanted, &hub.Holdings{Held: []agentv1.HeldValue{{ValueInfo: version("a", "held", 2)[0]}}, Sent: []string{tc.sent}})
		if len(p.set) != tc.set || len(p.remove) != tc.remove || len(p.diverged) != tc.diverged {
			t.Errorf("%s: %+v", name, p)
		}
	}
}

func TestUses(t *testing.T) {
	for content, want := range map[string]hubv1.ValueKind{
		`a: x${secret:db}`:            hubv1.KindSecret,
		`a: ["${secret:db|url}"]`:     hubv1.KindSecret,
		`{"a": "secret(\"db\")"}`:     hubv1.KindSecret,
		`a: 'secret(name: "db")'`:     hubv1.KindSecret,
		"a: 1\n---\nb: ${secret:db}":  hubv1.KindSecret,
		`a: ${db:default}`:            hubv1.KindFleetVariable,
		`a: env("db")`:                hubv1.KindFleetVariable,
		`a: ${secret:db2} ${db2}`:     "",
		`a: db # ${secret:db}, ${db}`: "",
	} {
		for _, kind := range []hubv1.ValueKind{hubv1.KindSecret, hubv1.KindFleetVariable} {
			if got := uses(hubv1.EngineBenthos, content, agentv1.ValueKey{Kind: kind, Name: "db"}); got != (kind == want) {
				t.Errorf("%q uses the %s: %t", content, kind, got)
			}
		}
	}
}

func TestNextWave(t *testing.T) {
	down := target{WasDown: true}
	stillDown := target{WasDown: true, state: failed}
	for name, tc := range map[string]struct {
		targets []target
		phase   hubv1.RestartPhase
		restart string
	}{
		"a working canary":  {[]target{{state: away}, down, {}, {}}, hubv1.RestartProgressing, "c"},
		"wave in progress":  {[]target{{state: passed}, {state: proving}, {}}, hubv1.RestartProgressing, ""},
		"waves double":      {[]target{{state: spreading}, {}, {}, {}}, hubv1.RestartProgressing, "bc"},
		"later failure":     {[]target{{state: passed}, {state: failed}, {}}, hubv1.RestartHalted, ""},
		"harmed first":      {[]target{{}, {History: history{Harmed: true}}}, hubv1.RestartProgressing, "b"},
		"all down":          {[]target{stillDown, down}, hubv1.RestartProgressing, "b"},
		"cures nothing":     {[]target{stillDown, stillDown, stillDown, down}, hubv1.RestartHalted, ""},
		"nothing to try":    {[]target{stillDown}, hubv1.RestartHalted, ""},
		"deferred first":    {[]target{{state: deferred}, {}, {}}, hubv1.RestartProgressing, "b"},
		"deferred last":     {[]target{{state: deferred}, {state: passed}}, hubv1.RestartProgressing, ""},
		"all down, again":   {[]target{{WasDown: true, History: history{NotCured: true}}, down}, hubv1.RestartProgressing, "b"},
		"broken anyway":     {[]target{{state: passed}, stillDown}, hubv1.RestartCompleted, ""},
		"only user is down": {[]target{{state: passed}, {WasDown: true, state: failed, Uses: []string{"v"}}}, hubv1.RestartHalted, ""},
		"offline":           {[]target{{state: passed}, {state: away}}, hubv1.RestartProgressing, ""},
	} {
		r := rotation{Values: []rotated{{Version: "v"}}}
		for i, each := range tc.targets {
			each.Name = "abcd"[i : i+1]
			r.Targets = append(r.Targets, &each)
		}
		w := r.nextWave()
		got := ""
		for _, each := range w.restart {
			got += each.Name
		}
		if w.phase != tc.phase || got != tc.restart {
			t.Errorf("%s: %s, restarts %q: %s", name, w.phase, got, w.message)
		}
	}
}

func TestJudgeRestartedStream(t *testing.T) {
	refused := &hubv1.Failure{Code: hubv1.CodeDisconnected}
	badData := &hubv1.Failure{Code: hubv1.CodeMessagesFailing}
	for name, tc := range map[string]struct {
		observed            hubv1.Observed
		age                 time.Duration
		offline, wasFailing bool
		want                targetState
	}{
		"healthy":           {observed: hubv1.Observed{Generation: 2}, age: soakTime, want: passed},
		"on probation":      {observed: hubv1.Observed{Generation: 2, Probation: true}, age: time.Minute, want: proving},
		"overdue":           {observed: hubv1.Observed{Generation: 2, Probation: true}, age: proofDeadline, want: failed},
		"vanished":          {observed: hubv1.Observed{Generation: 2, Probation: true}, age: time.Minute, offline: true, want: failed},
		"never reached":     {observed: hubv1.Observed{Generation: 1}, age: time.Hour, offline: true, want: away},
		"earlier problem":   {observed: hubv1.Observed{Generation: 2, Failure: refused}, age: time.Second, want: proving},
		"refused":           {observed: hubv1.Observed{Generation: 2, Failure: refused}, age: soakTime, wasFailing: true, want: failed},
		"newly failing":     {observed: hubv1.Observed{Generation: 2, Failure: badData}, age: soakTime, want: failed},
		"failing as before": {observed: hubv1.Observed{Generation: 2, Failure: badData}, age: soakTime, wasFailing: true, want: passed},
	} {
		s, n := &hub.Stream{}, &hub.Node{}
		s.Spec.Desired = &hubv1.Desired{State: hubv1.StateRunning, Generation: 2}
		s.Status.Observed = &tc.observed
		s.Status.Convergence.State = hubv1.ConvergenceInSync
		if f := tc.observed.Failure; f != nil {
			s.Status.Convergence = hub.Convergence{State: hubv1.ConvergenceDegraded, Reason: f.Code}
		}
		if !tc.offline {
			n.Status.Presence = hubv1.PresenceOnline
		}
		restarted := target{RestartedAt: time.Unix(1, 0), WasFailing: tc.wasFailing, stream: s, node: n}
		if got, problem := restarted.judgeStream(restarted.RestartedAt.Add(tc.age)); got != tc.want {
			t.Errorf("%s: state %d (%s), want %d", name, got, problem, tc.want)
		}
	}
}

func TestJudgeRestartedRollout(t *testing.T) {
	stream := func(state hubv1.State, c hub.Claim, f *hubv1.Failure) *hub.Stream {
		return &hub.Stream{
			Spec:   hub.StreamSpec{Desired: &hubv1.Desired{State: state}, Claim: &c},
			Status: hub.StreamStatus{Observed: &hubv1.Observed{Failure: f}},
		}
	}
	due := stream(hubv1.StateRunning, hub.Claim{}, nil)
	good := stream(hubv1.StateRunning, hub.Claim{Restarts: 1, Restarted: true, Passed: true}, nil)
	bad := stream(hubv1.StateRunning, hub.Claim{Restarts: 1, Restarted: true}, &hubv1.Failure{})
	stopped := stream(hubv1.StateStopped, *bad.Spec.Claim, &hubv1.Failure{})
	halted := hubv1.RolloutStatus{Phase: hubv1.RolloutRestarting, Halt: &hubv1.RolloutProblem{}}
	paused := hubv1.RolloutStatus{Phase: hubv1.RolloutPaused}
	completed := hubv1.RolloutStatus{Phase: hubv1.RolloutCompleted}
	for name, tc := range map[string]struct {
		status  hubv1.RolloutStatus
		streams []*hub.Stream
		want    targetState
	}{
		"halted before":        {halted, []*hub.Stream{due}, deferred},
		"halted by the value":  {halted, []*hub.Stream{bad, due}, failed},
		"stuck":                {hubv1.RolloutStatus{Phase: hubv1.RolloutRestarting}, []*hub.Stream{due}, deferred},
		"paused":               {paused, []*hub.Stream{due}, deferred},
		"paused halfway":       {paused, []*hub.Stream{good, due}, deferred},
		"paused after failing": {paused, []*hub.Stream{bad, due}, failed},
		"one node offline":     {completed, []*hub.Stream{good, due}, passed},
		"failed, then stopped": {completed, []*hub.Stream{good, stopped}, passed},
	} {
		r := &hub.Rollout{Status: tc.status}
		r.Spec.Restarts = 1
		restarted := target{RestartedAt: time.Unix(1, 0), rollout: r}
		if got, problem := restarted.judgeRollout(tc.streams, restarted.RestartedAt.Add(proofDeadline)); got != tc.want {
			t.Errorf("%s: state %d (%s), want %d", name, got, problem, tc.want)
		}
	}
}
